"""Deliveries that time out waiting for a running job's fence: the model's counterexamples, on real tables."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.delivery.job import Job
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Failure, Kind
from harness.failures.policy import Policy
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Outcome, Stale
from harness.relay.leasing import Dispatch
from harness.store.dead_letter_search import Filter
from harness.store.fence import FenceState
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure

LIMITS = Timeouts(fence_wait=0.2, outage_hold=5.0, busy_delay=0.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}))
PLAIN = Delivery(ARRIVAL)
Run = Callable[..., Outcome]


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database, pool_size=4)
    yield made
    made.dispose()


@pytest.fixture
def store() -> Store:
    return Store.of("core")


@pytest.fixture
def run(db: Database, store: Store) -> Run:
    def run(copy: Delivery, call: Any = lambda *_: None) -> Outcome:
        return deliver(db, store, copy, SPEC, [], {}, call, LIMITS)

    return run


def relayed_delivery(db: Database, store: Store) -> Delivery:
    """Return the delivery that the relay would send now."""
    with db.begin() as session:
        [row] = Dispatch(store.inbox).lease(session, "s", limit=10, lease=0.0, longest=0.0)
    return replace(PLAIN, generation=row.generation, dispatches=row.dispatches)


def get_row(db: Database, store: Store) -> InboxRow | None:
    with db.begin() as session:
        return store.inbox.find(session, PLAIN.key)


def while_running(run: Run, then: Callable[[], None], fails: bool = False) -> Outcome:
    """Run a direct delivery and call `then` inside its handler."""

    def call(args: Any, kwargs: Any, session: Session, job: Job) -> None:
        then()
        if fails:
            from harness import Permanent

            raise Permanent("no")

    return run(PLAIN, call)


def test_blocked_duplicate_is_stored_and_original_completes(db: Database, store: Store, run: Run) -> None:
    def second() -> None:
        assert isinstance(run(PLAIN), Deferred)

    assert isinstance(while_running(run, second), Completed)
    row = get_row(db, store)
    assert row is not None
    assert row.attempts == 0
    assert isinstance(run(relayed_delivery(db, store)), Duplicate)
    assert get_row(db, store) is None


def test_inbox_row_of_dead_job_is_removed(db: Database, store: Store, run: Run) -> None:
    def second() -> None:
        assert isinstance(run(PLAIN), Deferred)

    assert isinstance(while_running(run, second, fails=True), Dead)
    with db.begin() as session:
        # A duplicate read the fence before the failure was recorded, and wrote its row afterwards.
        store.inbox.add(session, ARRIVAL)
    assert isinstance(run(relayed_delivery(db, store)), Stale)
    assert get_row(db, store) is None


def test_waiting_for_fence_does_not_count_as_crash(db: Database, store: Store, run: Run) -> None:
    def waiting() -> None:
        assert isinstance(run(PLAIN), Deferred)
        for _ in range(LIMITS.max_deliveries + 2):
            outcome = run(relayed_delivery(db, store))
            assert isinstance(outcome, Deferred)
            assert not outcome.spends_attempt

    assert isinstance(while_running(run, waiting), Completed)
    assert isinstance(run(relayed_delivery(db, store)), Duplicate)


def test_relayed_delivery_does_not_recreate_its_row(db: Database, store: Store, run: Run) -> None:
    def late() -> None:
        assert isinstance(run(replace(PLAIN, generation=7)), Stale)

    assert isinstance(while_running(run, late), Completed)
    assert get_row(db, store) is None


def test_false_marks_of_the_relay_do_not_lose_a_job(db: Database, store: Store, run: Run) -> None:
    assert isinstance(run(replace(PLAIN, generation=7, dispatches=1)), Completed)
    other = replace(PLAIN, arrival=replace(ARRIVAL, job_id="j2"), generation=3, dispatches=4)
    failure = Failure(Kind.undecodable, "ValueError", "no")
    assert isinstance(record_failure(db, store, other, failure, Policy(), LIMITS), Dead)


def test_replay_replaces_late_row(db: Database, store: Store, run: Run) -> None:
    def permanent(*_: Any) -> None:
        raise KeyError("x")

    spec = replace(SPEC, permanent=(KeyError,))
    dead = deliver(db, store, PLAIN, spec, [], {}, permanent, LIMITS)
    assert isinstance(dead, Dead)
    with db.begin() as session:
        store.inbox.add(session, ARRIVAL)
        store.fence.set_state(session, PLAIN.key, FenceState.WAITING)
        assert store.inbox.add(session, ARRIVAL, fresh=True, replace=True, letter_id=dead.dead_letter_id)
    row = get_row(db, store)
    assert row is not None
    assert row.generation > 0
    assert row.letter_id == dead.dead_letter_id
    assert isinstance(run(replace(PLAIN, generation=0)), Stale)


def test_late_crash_report_is_ignored(db: Database, store: Store, run: Run) -> None:
    crash = Failure(Kind.crashed, "WorkerLost", "killed")
    assert isinstance(run(PLAIN), Completed)
    assert isinstance(record_failure(db, store, PLAIN, crash, Policy(), LIMITS), Duplicate)
    with db.begin() as session:
        assert store.dead_letters.search.count(session, "s", Filter()) == 0
