"""Moving a job to its task's consumer name also moves its dead letter, even if a duplicate is already there."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
import tenacity

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.core.errors import Permanent
from harness.db.database import Database
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Failure, Kind
from harness.failures.policy import Policy
from harness.maintenance.replay import discard, replay
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Events, Expired, Outcome, Stale
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import DeadLetter
from harness.store.fence import FenceState
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure

LIMITS = Timeouts(fence_wait=0.5, outage_hold=3.0)
POLICY = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")
HERE = Arrival("s", "s/own", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/own", Signature.of(lambda: None, {}), POLICY)
#: Deliveries to a worker that does not know the task, and to one that does.
UNKNOWN, KNOWN = Delivery(replace(HERE, consumer="s/t")), Delivery(HERE)


class DeliveryRig:
    def __init__(self, url: str) -> None:
        self.db, self.store = Database(url), Store.of("core")

    def run(self, copy: Delivery, call: Any = lambda *_: None) -> Outcome:
        return deliver(self.db, self.store, copy, SPEC, [], {}, call, LIMITS)

    def row(self, copy: Delivery) -> InboxRow | None:
        with self.db.begin() as session:
            return self.store.inbox.find(session, copy.key)

    def again(self, copy: Delivery) -> Delivery:
        """Return the relay's next delivery of this job."""
        row = self.row(copy)
        assert row is not None
        return replace(copy, generation=row.generation, dispatches=1)

    def letters(self) -> list[DeadLetter]:
        """Return the dead letters, oldest first."""
        with self.db.begin() as session:
            return self.store.dead_letters.find(session, "s", Filter())[::-1]

    def dead_and_replayed(self) -> DeadLetter:
        """Exhaust an unknown task's attempts, then replay its dead letter."""
        failure = Failure(Kind.unknown_task, "LookupError", "no such task")
        assert isinstance(record_failure(self.db, self.store, UNKNOWN, failure, POLICY, LIMITS), Deferred)
        dead = record_failure(self.db, self.store, self.again(UNKNOWN), failure, POLICY, LIMITS)
        assert isinstance(dead, Dead)
        replay(self.db, self.store, "s", dead.dead_letter_id, "op", Events())
        return self.letters()[0]


@pytest.fixture
def place(database: str) -> Iterator[DeliveryRig]:
    made = DeliveryRig(database)
    yield made
    made.db.dispose()


def permanent(*_: Any) -> None:
    raise Permanent("no")


def once_more(*_: Any) -> None:
    raise ValueError("once more")


def test_dead_letter_moves_with_its_job(place: DeliveryRig) -> None:
    place.dead_and_replayed()
    assert isinstance(place.run(place.again(UNKNOWN)), Deferred)
    assert isinstance(place.run(place.again(KNOWN)), Completed)
    [letter] = place.letters()
    assert (letter.consumer, letter.resolved_at is not None) == ("s/own", True)


def test_existing_row_is_linked_to_dead_letter(place: DeliveryRig) -> None:
    """A duplicate is already awaiting a retry."""
    place.dead_and_replayed()
    assert isinstance(place.run(KNOWN, once_more), Deferred)
    assert isinstance(place.run(place.again(UNKNOWN)), Deferred)
    assert place.row(UNKNOWN) is None
    assert place.run(place.again(KNOWN)) == Completed(None, 2)
    [letter] = place.letters()
    assert letter.resolved_at is not None


def test_attempt_of_duplicate_keeps_dead_letter_link(place: DeliveryRig) -> None:
    """The duplicate's attempt replaces the row that was just moved."""
    place.dead_and_replayed()
    assert isinstance(place.run(place.again(UNKNOWN)), Deferred)
    assert isinstance(place.run(KNOWN, once_more), Deferred)
    assert isinstance(place.run(place.again(KNOWN)), Completed)
    [letter] = place.letters()
    assert letter.resolved_at is not None


def test_only_one_of_two_dead_letters_stays_open(place: DeliveryRig) -> None:
    """Otherwise the moved dead letter would remain `replayed` forever."""
    first = place.dead_and_replayed()
    dead = place.run(KNOWN, permanent)
    assert isinstance(dead, Dead)
    assert isinstance(place.run(place.again(UNKNOWN)), Deferred)
    assert place.run(place.again(KNOWN)) == Stale(dead=True)
    moved, own = place.letters()
    assert (moved.id, moved.resolved_at is not None, moved.lineage[-1]["event"]) == (first.id, True, "superseded")
    assert moved.lineage[-1]["by"] == own.id == dead.dead_letter_id
    assert (own.status, own.resolved_at) == ("pending_review", None)
    replay(place.db, place.store, "s", own.id, "op", Events())
    assert isinstance(place.run(place.again(KNOWN)), Completed)
    assert all(letter.resolved_at for letter in place.letters())
    assert isinstance(place.run(KNOWN), Duplicate)


def test_replayed_dead_letter_is_closed_if_its_duplicate_was_dropped(place: DeliveryRig) -> None:
    place.dead_and_replayed()
    expired, spec = replace(KNOWN, expires=datetime(2020, 1, 1, tzinfo=UTC)), replace(SPEC, drops_expired=True)
    assert isinstance(deliver(place.db, place.store, expired, spec, [], {}, permanent, LIMITS), Expired)
    assert_replay_is_discarded(place)


def test_replayed_dead_letter_is_closed_if_its_duplicate_was_discarded(place: DeliveryRig) -> None:
    place.dead_and_replayed()
    dead = place.run(KNOWN, permanent)
    discard(place.db, place.store, "s", dead.dead_letter_id, "op", Events(), "refunded")
    assert_replay_is_discarded(place)


def assert_replay_is_discarded(place: DeliveryRig) -> None:
    assert isinstance(place.run(place.again(UNKNOWN)), Deferred)
    assert place.run(place.again(KNOWN)) == Stale(dead=True)
    moved = place.letters()[0]
    assert (moved.resolved_at is not None, moved.status) == (True, "discarded")


def test_callback_only_row_does_not_run_handler(place: DeliveryRig) -> None:
    """The job completed, and its task's consumer name changed before its callbacks were sent."""
    old = replace(UNKNOWN, has_callbacks=True)
    failure = Failure(Kind.unknown_task, "LookupError", "no such task")
    assert isinstance(record_failure(place.db, place.store, old, failure, POLICY, LIMITS), Deferred)
    again = replace(place.again(old), has_callbacks=True)
    with place.db.begin() as session:
        place.store.fence.set_state(session, old.key, FenceState.DONE)
    assert isinstance(place.run(again, lambda *_: pytest.fail("it runs twice")), Duplicate)
    assert place.row(old) is not None, "the next steps are still to be sent"
