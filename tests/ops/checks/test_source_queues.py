"""Checks of source queues on other brokers, and of dead-letter queues."""

from __future__ import annotations

from typing import Any

import pytest
from kombu import Connection, Queue
from sqlalchemy.orm import Session

from harness import DeadLetterQueue
from tests.ops.checks.rig import checked_app

NAMES = ("source-queue", "source-queue-persistence")


@pytest.mark.redis
def test_queues_on_other_brokers_are_checked(database: str, rabbitmq_url: str, redis_url: str) -> None:
    def declare(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        harness.source("orders", job=take, queue="orders", url=redis_url)
        harness.source("theirs", job=take, queue="theirs", url=rabbitmq_url, declare=False)
        harness.source("given-up", DeadLetterQueue("dead", url=rabbitmq_url), job=take)

    with checked_app(database, "memory://", {}, declare) as checked:
        found = checked.findings()
        assert [found[name]["verdict"] for name in NAMES] == ["broken", "ok"]
        assert "there is no such queue" in found["source-queue"]["what"]
        with Connection(rabbitmq_url) as connection:
            for name in ("theirs", "dead"):
                Queue(name, channel=connection.default_channel, durable=True).declare()
        assert [checked.findings()[name]["verdict"] for name in NAMES] == ["ok", "ok"]


def test_unavailable_broker_gives_unknown(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.ops.checks.sources.CONNECT_TIMEOUT", 1)

    def declare(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        harness.source("orders", job=take, queue="orders", url="amqp://me:secret@127.0.0.1:1//")

    with checked_app(database, "memory://", {}, declare) as checked:
        found = checked.findings()["source-queue"]
        assert (found["verdict"], "secret" in str(found)) == ("unknown", False)
