"""Step a source's receiver in the test's own process."""

from __future__ import annotations

from typing import Any

from harness import Harness
from harness.features.sources.intake import Intake
from tests.rigs.workers import until


def receiver(harness: Harness, source: Any) -> Intake:
    """Subscribe to a source and return its intake."""
    subscription = source.origin.subscribe(harness, source)
    subscription.open()
    return Intake(harness, subscription, "test", 100)


def drain(intake: Intake, count: int) -> None:
    """Ingest until the given number of messages has been acknowledged."""
    done = 0

    def step() -> bool:
        nonlocal done
        intake.held += (found := intake.subscription.read(intake.held, 0.1))
        done += len(found)
        assert intake.settle()
        return done >= count

    until(step, 30)
