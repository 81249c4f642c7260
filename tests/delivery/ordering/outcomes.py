"""Recognise the outcomes of ordered deliveries."""

from __future__ import annotations

from harness.outcomes.outcome import Dead, Deferred, Outcome


def dead(outcome: Outcome) -> int:
    """Assert that the job was dead-lettered, and return the dead letter's ID."""
    assert isinstance(outcome, Dead), outcome
    return outcome.dead_letter_id


def aside(outcome: Outcome) -> bool:
    """Return whether the job was deferred until its turn, without using an attempt."""
    return isinstance(outcome, Deferred) and outcome.failure.error_type == "OutOfTurn" and not outcome.spends_attempt
