"""Checks of Redis stream sources."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from redis import Redis
from sqlalchemy.orm import Session

from harness import RedisStream
from harness.features.sources.redis_streams import StreamGroup, connect
from tests.ops.checks.rig import CheckedApp

NAMES = ("stream-group", "stream-trimmed", "stream-pending", "stream-persistence")


def test_missing_group_lost_entries_and_dead_consumers_are_reported(
    redis_url: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        harness.source("orders", RedisStream(url=redis_url, stream="checked", group="g"), job=take)

    checked, client = CheckedApp(database, "memory://", jobs=declare), Redis.from_url(redis_url)
    client.delete("checked")

    def verdicts() -> list[str]:
        found = checked.findings()
        return [found[name]["verdict"] for name in NAMES]

    assert verdicts() == ["warning", "ok", "ok", "ok"]
    group = StreamGroup(connect(redis_url), "checked", "g", "gone")
    group.create("0")
    for _ in range(10):
        client.xadd("checked", {"item": "tea"})
    group.read(2, 1000, 0.01)
    assert verdicts() == ["ok", "ok", "ok", "ok"]
    client.xtrim("checked", maxlen=5, approximate=False)
    found = checked.findings()["stream-trimmed"]
    assert (found["verdict"], "has missed 3 entries" in found["what"]) == ("broken", True)
    monkeypatch.setattr("harness.ops.checks.sources.GONE_AFTER", timedelta(seconds=-1))
    found = checked.findings()["stream-pending"]
    assert (found["verdict"], "has 2 pending entries" in found["what"]) == ("warning", True)
    client.config_set("appendonly", "no")
    try:
        assert checked.findings()["stream-persistence"]["verdict"] == "warning"
    finally:
        client.config_set("appendonly", "yes")
    client.close()
    checked.close()


def test_unavailable_server_gives_unknown(database: str) -> None:
    def declare(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        origin = RedisStream(url="redis://:secret@127.0.0.1:1/0", stream="s", group="g")
        harness.source("orders", origin, job=take)

    checked = CheckedApp(database, "memory://", jobs=declare)
    found = checked.findings()["stream-group"]
    assert (found["verdict"], "secret" in found["what"]) == ("unknown", False)
    checked.close()
