"""Checks of Pub/Sub subscriptions."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

import httpx2
import pytest
from sqlalchemy.orm import Session

from harness import PubSub
from harness.ops.checks.sources import AGENT
from tests.ops.checks.rig import checked_app
from tests.rigs.alert_receivers import Receiver

SUBSCRIPTION = "projects/test/subscriptions/suite"
NAMES = ("pubsub-retry-policy", "pubsub-dead-letter-rights", "pubsub-times")
TOPIC = "projects/test/topics/dead"


def declare(harness: Any) -> None:
    @harness.job(name="take", shared=False)
    def take(session: Session, item: str = "") -> None: ...

    harness.source("orders", PubSub(SUBSCRIPTION), job=take)


def test_subscription_settings_and_roles_are_checked(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from google.pubsub_v1 import types  # imported late to keep gRPC out of test collection

    from tests.campaigns.sources.fake_pubsub import FakePubSub

    bad = types.Subscription(
        name=SUBSCRIPTION,
        ack_deadline_seconds=5,
        message_retention_duration=timedelta(minutes=10),
        dead_letter_policy=types.DeadLetterPolicy(dead_letter_topic=TOPIC),
    )
    server = FakePubSub(bad)
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", server.address)
    with checked_app(database, "memory://", {}, declare) as checked:

        def verdicts() -> list[str]:
            found = checked.findings()
            return [found[name]["verdict"] for name in NAMES]

        assert verdicts() == ["warning", "broken", "warning"]
        agent = [f"serviceAccount:service-7{AGENT}"]
        with Receiver(lambda request: 403) as project, monkeypatch.context() as patch:
            patch.setattr("harness.ops.checks.sources.RESOURCE_MANAGER", project.url)
            patch.setattr("harness.ops.checks.sources._google_session", httpx2.Client)
            assert verdicts()[1] == "unknown"
            policy = {"projectNumber": "7", "bindings": [{"role": "roles/pubsub.editor", "members": agent}]}
            project.answer = lambda request: (200, {}, json.dumps(policy).encode())
            assert verdicts()[1] == "ok"
            assert {request.path for request in project.requests} >= {"/v1/projects/test:getIamPolicy"}
            policy["projectNumber"] = "77"
            assert verdicts()[1] == "broken", "the agent of another project does not count"
        server.rights = {TOPIC: {"roles/pubsub.publisher": agent}, SUBSCRIPTION: {"roles/pubsub.subscriber": agent}}
        server.subscription = types.Subscription(
            name=SUBSCRIPTION,
            ack_deadline_seconds=60,
            message_retention_duration=timedelta(days=7),
            dead_letter_policy=types.DeadLetterPolicy(dead_letter_topic=TOPIC),
            retry_policy=types.RetryPolicy(minimum_backoff=timedelta(seconds=10)),
        )
        assert verdicts() == ["ok", "unknown", "ok"], "without the project's number, the agent may be anyone's"
        monkeypatch.setattr("harness.ops.checks.sources._find_agent", lambda project: agent[0])
        assert verdicts() == ["ok", "ok", "ok"]
        server.close()
        monkeypatch.setattr("harness.ops.checks.sources.TIMEOUT", 0.5)
        assert verdicts() == ["unknown", "ok", "ok"]
