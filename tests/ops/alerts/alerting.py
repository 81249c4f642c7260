"""Configure alert channels, run the alert loop and read the open alerts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery

from harness import Harness
from harness.ops.alerts.alerter import deliver, evaluate
from tests.rigs.alert_receivers import Receiver
from tests.rigs.dead_letters import SERVICE, Place

SECRET, OLD_SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_b2xkLXNlY3JldC1vbGQtc2VjcmV0"
Make = Callable[..., Harness]


@pytest.fixture
def make(place: Place, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    """Provide a factory for harnesses with the given channels."""
    monkeypatch.setenv("SECRET", SECRET)
    monkeypatch.setenv("OLD_SECRET", OLD_SECRET)
    monkeypatch.setenv("TOKEN", "the-token")
    made: list[Harness] = []

    def service(*to: dict[str, Any], **settings: Any) -> Harness:
        app = Celery(SERVICE, broker="memory://", set_as_current=False)
        made.append(Harness(app, database_url=place.url, sentry=False, alerts=to, **settings))
        return made[-1]

    yield service
    for harness in made:
        harness.close()


def webhook(receiver: Receiver, **more: Any) -> dict[str, Any]:
    return {"type": "webhook", "url": receiver.url, "secrets": ["$SECRET", "$OLD_SECRET"], **more}


def better_stack(receiver: Receiver) -> dict[str, Any]:
    return {"type": "betterstack", "url": receiver.url, "token": "$TOKEN", "email": "ops@example.com"}


def run(harness: Harness) -> dict[str, int]:
    """Run the alert loop once, including time-based alerts."""
    evaluate(harness)
    return deliver(harness, timeout=30)


def later(place: Place, seconds: float) -> None:
    """Simulate the passage of time by backdating the stored rows."""
    ago = timedelta(seconds=seconds)
    place.run(
        "UPDATE core.alert_deliveries SET next_at = next_at - :ago, created_at = created_at - :ago, "
        "leased_until = leased_until - :ago",
        ago=ago,
    )


def open_alerts(place, **settings):
    """Evaluate the alerts, and return the count of each open one by subject."""
    app = Celery(SERVICE, broker="memory://", set_as_current=False)
    with closing(Harness(app, database_url=place.url, sentry=False, **settings)) as harness:
        evaluate(harness)
    return dict(place.run("SELECT subject, count FROM core.alerts WHERE closed_at IS NULL"))
