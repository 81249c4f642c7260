"""A Redis stream with a source that reads it."""

from __future__ import annotations

import time
from typing import Any

from celery import Celery
from redis import Redis
from sqlalchemy.orm import Session

from harness import Harness, RedisStream
from harness.features.sources.intake import Intake
from harness.features.sources.subscription import HeldMessage
from harness.outcomes.outcome import Event
from tests.rigs.workers import State

GROUP = "billing"


class Stream:
    """A stream and its source, whose receiver is stepped by hand."""

    def __init__(self, url: str, database: str) -> None:
        self.url, self.client, self.state = url, Redis.from_url(url), State(database)
        self.harness = Harness(
            Celery("s", broker="memory://", set_as_current=False), service="s", database_url=database
        )
        self.events: list[Event] = []
        self.harness.events.subscribe(self.events.append)

        @self.harness.job(name="take", shared=False)
        def take(session: Session, item: str, count: int = 1) -> None: ...

        self.job = take

    def receiver(self, **options: Any) -> Intake:
        """Create a receiver, as a new process would."""
        name = f"orders{len(self.harness.sources)}"
        self.harness.sources.clear()
        origin = RedisStream(url=self.url, stream="orders", group=GROUP, **options)
        source = self.harness.source("orders", origin, job=self.job)
        subscription: Any = origin.subscribe(self.harness, source)
        subscription.consumer = f"{name}-{time.monotonic_ns()}"
        subscription.open()
        return Intake(self.harness, subscription, "test", 100)

    def step(self, intake: Intake, min_idle: float | None = None) -> list[HeldMessage]:
        """Read once. With `min_idle`, first claim the entries that have been idle that long."""
        subscription: Any = intake.subscription
        if min_idle is not None:
            subscription._report()
            subscription._stale = subscription.group.stale(min_idle)
        found = [*subscription.read(intake.held, 0.001)]
        intake.held += found
        return found

    def pending(self) -> int:
        return int(self.client.xpending("orders", GROUP)["pending"])

    def close(self) -> None:
        self.harness.close()
        self.client.close()
        self.state.close()
