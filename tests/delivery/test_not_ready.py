"""`NotReady` waits without consuming attempts, until a deadline measured by the database's clock."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import tenacity
from sqlalchemy import text

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.core.errors import NotReady
from harness.db.database import Database
from harness.delivery import retry_decision as verdict
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Reason
from harness.failures.policy import Policy
from harness.outcomes.outcome import Completed, Dead, Deferred, Outcome
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver

LIMITS = Timeouts(fence_wait=0.5, outage_hold=3.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
POLICY = Policy(not_ready_wait=tenacity.wait_fixed(600), not_ready_deadline=3600)
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}), POLICY)
STORE = Store.of("core")


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database)
    yield made
    made.dispose()


def wait(*_: Any) -> None:
    raise NotReady("its account is not there")


def run(db: Database, copy: Delivery, call: Any = wait) -> Outcome:
    return deliver(db, STORE, copy, SPEC, [], {}, call, LIMITS)


def row(db: Database) -> InboxRow:
    with db.begin() as session:
        found = STORE.inbox.find(session, Delivery(ARRIVAL).key)
    assert found is not None
    return found


def passes(db: Database, seconds: float) -> None:
    with db.begin() as session:
        session.execute(
            text(
                "UPDATE core.inbox SET created_at = created_at - :by, available_at = available_at - :by,"
                " leased_until = leased_until - :by"
            ),
            {"by": timedelta(seconds=seconds)},
        )


def relayed(db: Database) -> Delivery:
    return Delivery(ARRIVAL, generation=row(db).generation, dispatches=1)


def test_not_ready_consumes_no_attempts_and_fails_at_deadline(db: Database) -> None:
    outcome = run(db, Delivery(ARRIVAL))
    for _ in range(6):
        assert isinstance(outcome, Deferred)
        assert (outcome.spends_attempt, row(db).attempts) == (False, 0)
        passes(db, 600)
        outcome = run(db, relayed(db))
    assert isinstance(outcome, Dead)
    assert (outcome.reason, outcome.attempts) == (Reason.not_ready, 1)


def test_repeated_reason_is_recorded_once(db: Database) -> None:
    run(db, Delivery(ARRIVAL))
    for _ in range(4):
        passes(db, 600)
        run(db, relayed(db))
    [entry] = row(db).failures
    assert entry["times"] == 5
    assert entry["first_at"] < entry["at"]


def test_last_wait_ends_at_deadline(db: Database) -> None:
    run(db, Delivery(ARRIVAL))
    passes(db, 3300)
    outcome = run(db, relayed(db))
    assert isinstance(outcome, Deferred)
    assert 290 < outcome.delay <= 300
    passes(db, 300)
    assert isinstance(run(db, relayed(db), lambda *_: None), Completed)


def test_eta_does_not_count_towards_deadline(db: Database) -> None:
    run(db, replace(Delivery(ARRIVAL), eta=datetime.now(UTC) + timedelta(days=2)))
    passes(db, 2 * 86_400 + 10)
    assert isinstance(run(db, relayed(db)), Deferred)
    passes(db, 1800)
    assert isinstance(run(db, relayed(db)), Deferred)
    passes(db, 1900)
    outcome = run(db, relayed(db))
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.not_ready


def test_intervening_error_does_not_reset_deadline(db: Database) -> None:
    def fail(*_: Any) -> None:
        raise ValueError("once")

    run(db, Delivery(ARRIVAL))
    passes(db, 1800)
    outcome = run(db, relayed(db), fail)
    assert isinstance(outcome, Deferred)
    assert outcome.spends_attempt
    passes(db, 1900)
    outcome = run(db, relayed(db))
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.not_ready


def test_error_history_is_bounded() -> None:
    failures: list[dict[str, Any]] = []
    for number in range(300):
        entry = {"kind": "not_ready", "error_type": "E", "fingerprint": str(number), "attempt": 1, "at": str(number)}
        failures = verdict.add_failure(failures, entry)
    assert len(failures) == verdict.FAILURES_KEPT
    assert failures[-1]["at"] == "299"
