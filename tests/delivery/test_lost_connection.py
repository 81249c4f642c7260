"""Distinguish a lost connection from errors that only resemble one, including at COMMIT."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.delivery.retry_decision import record_failure
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Dead, Deferred, Outcome
from harness.relay.leasing import Dispatch
from harness.store.inbox import Arrival
from harness.store.store import Store
from tests.delivery.running import deliver
from tests.rigs.servers import run_sql

LIMITS = Timeouts(fence_wait=0.5, outage_hold=60.0, max_deliveries=3)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}))
STORE = Store.of("core")
FRESH = Delivery(ARRIVAL)


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database, pool_size=2)
    with made.begin() as session:
        session.execute(text("CREATE TABLE effects (n int)"))
    yield made
    with made.begin() as session:
        assert session.scalar(text("SELECT count(*) FROM effects")) == 0
    made.dispose()


class Calls:
    """A handler that writes, counts its calls and runs the test's action."""

    def __init__(self, then: Callable[[Session], Any] = lambda session: None) -> None:
        self.count, self.then = 0, then

    def __call__(self, args: Any, kwargs: Any, session: Session, job: Any) -> None:
        self.count += 1
        session.execute(text("INSERT INTO effects VALUES (1)"))
        self.then(session)


def run(db: Database, calls: Calls, delivery: Delivery = FRESH, hold_timeout=None) -> Outcome:
    return deliver(db, STORE, delivery, SPEC, [], {}, calls, LIMITS, hold_timeout=hold_timeout)


def run_until_dead(db: Database, calls: Calls) -> Outcome:
    """Deliver the job again each time that a lost connection has rescheduled it, which uses no attempt."""
    outcome = run(db, calls)
    for number in range(1, LIMITS.max_deliveries):
        assert (type(outcome), outcome.spends_attempt, calls.count) == (Deferred, False, number)
        with db.begin() as session:
            [row] = Dispatch(STORE.inbox).lease(session, "s", limit=10, lease=60.0, longest=60.0)
        outcome = run(db, calls, Delivery(row.arrival, row.generation, row.dispatches, relay_consumer=row.consumer))
    return outcome


def trigger_at_commit(db: Database, code: str) -> None:
    """Make writes to `effects` fail at COMMIT."""
    with db.begin() as session:
        session.execute(
            text(
                "CREATE FUNCTION fails() RETURNS trigger LANGUAGE plpgsql AS "
                f"$$ BEGIN RAISE EXCEPTION 'no server there' USING ERRCODE = '{code}'; END $$;"
                "CREATE CONSTRAINT TRIGGER fails AFTER INSERT ON effects DEFERRABLE INITIALLY DEFERRED "
                "FOR EACH ROW EXECUTE FUNCTION fails()"
            )
        )


def raising(code: str, message: str = "no server there") -> Callable[[Session], Any]:
    """Raise an error as a function that queries a remote server would."""
    statement = f"DO $$ BEGIN RAISE EXCEPTION '{message}' USING ERRCODE = '{code}'; END $$"
    return lambda session: session.execute(text(statement))


def waits_too_long(session: Session) -> None:
    session.execute(text("SET LOCAL idle_in_transaction_session_timeout = '2s'"))
    time.sleep(2.5)


def terminate(database, session):
    """Have the server end the session while it is idle, and give a reason.

    A short timeout could expire before the client has read the previous reply, and psycopg2 would then drop the reason.
    """
    pid = session.scalar(text("SELECT pg_backend_pid()"))
    run_sql(database, f"SELECT pg_terminate_backend({pid}, 60000)")


# Connections to other servers


def test_remote_server_outage_is_a_failed_attempt(db: Database) -> None:
    with db.begin() as session:
        session.execute(text("CREATE EXTENSION dblink"))
    ask = "SELECT n FROM dblink('host=127.0.0.1 port=1 dbname=gone', 'SELECT 1') AS other (n int)"
    calls = Calls(lambda session: session.execute(text(ask)))
    outcome = run(db, calls)
    assert isinstance(outcome, Deferred)
    assert (outcome.spends_attempt, calls.count) == (True, 1)
    assert "Connection refused" in outcome.failure.message


@pytest.mark.parametrize("code", ["08001", "08006", "08P01", "57P01", "57P03", "25P03", "58P01"])
def test_remote_disconnect_message_is_not_a_lost_connection(db: Database, code: str) -> None:
    # SQLAlchemy interprets this message as a disconnect.
    calls = Calls(raising(code, "server closed the connection unexpectedly"))
    outcome = run(db, calls)
    assert isinstance(outcome, Deferred)
    assert (outcome.spends_attempt, calls.count) == (True, 1)
    assert "server closed the connection" in outcome.failure.message


def test_handler_can_recover_from_remote_server_error(db: Database) -> None:
    def goes_on(session: Session) -> None:
        with pytest.raises(DBAPIError), session.begin_nested():
            raising("08006", "server closed the connection unexpectedly")(session)
        session.execute(text("DELETE FROM effects"))

    assert isinstance(run(db, Calls(goes_on)), Completed)


# Errors at COMMIT


@pytest.mark.parametrize("code", ["P0001", "08006", "57P01", "53200"])
def test_trigger_that_fails_at_commit_is_a_failed_attempt(db: Database, code: str) -> None:
    trigger_at_commit(db, code)
    calls = Calls()
    outcome = run(db, calls)
    assert isinstance(outcome, Deferred)
    assert (outcome.spends_attempt, calls.count) == (True, 1)
    assert "no server there" in outcome.failure.message


def test_full_disk_at_commit_is_treated_as_an_outage(db: Database) -> None:
    trigger_at_commit(db, "53100")
    outcome = run(db, Calls())
    assert isinstance(outcome, Deferred)
    assert not outcome.spends_attempt


@pytest.mark.parametrize("where", ["at COMMIT", "in the handler"])
def test_repeated_connection_loss_becomes_a_dead_letter(db: Database, database: str, where: str) -> None:
    def then(session: Session) -> None:
        terminate(database, session)
        if where == "in the handler":
            session.execute(text("SELECT 1"))

    calls = Calls(then)
    outcome = run_until_dead(db, calls)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count) == (Reason.crashed, LIMITS.max_deliveries)
    assert "terminating connection due to administrator command" in outcome.failure.message
    with db.begin() as session:
        letter = STORE.dead_letters.get(session, "s", outcome.dead_letter_id)
    assert letter is not None
    assert [failure["message"] for failure in letter.failures] == [outcome.failure.message]


def test_failure_to_record_outcome_does_not_rerun_job(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    failed = []

    def away_at_first(*args: Any, **options: Any) -> Any:
        if not failed:
            failed.append(True)
            raise DatabaseUnavailable("for a moment")
        return record_failure(*args, **options)

    monkeypatch.setattr("harness.delivery.executor.record_failure", away_at_first)
    calls = Calls(waits_too_long)
    outcome = run_until_dead(db, calls)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count, failed) == (Reason.crashed, LIMITS.max_deliveries, [True])


def test_repeated_idle_timeout_becomes_a_dead_letter(db):
    calls = Calls(waits_too_long)
    outcome = run_until_dead(db, calls)
    assert (outcome.reason, calls.count) == (Reason.crashed, LIMITS.max_deliveries)
    assert "terminating connection due to idle-in-transaction timeout" in outcome.failure.message


def test_long_job_restarts_with_full_time_limits_after_disconnect(db: Database, database: str) -> None:
    calls, delivery = Calls(partial(terminate, database)), FRESH
    for number in range(1, LIMITS.max_deliveries):
        outcome = run(db, calls, delivery, iter([60.0, 0.0]).__next__)
        assert isinstance(outcome, Deferred)
        assert (outcome.spends_attempt, calls.count) == (False, number)
        with db.begin() as session:
            [row] = Dispatch(STORE.inbox).lease(session, "s", limit=1, lease=60, longest=60)
        assert "administrator command" in row.failures[-1]["message"]
        assert (row.attempts, row.failures[-1]["attempt"], len(row.failures)) == (0, 1, 1)
        delivery = Delivery(ARRIVAL, generation=row.generation, dispatches=row.dispatches)
    outcome = run(db, calls, delivery, iter([60.0, 0.0]).__next__)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count) == (Reason.crashed, LIMITS.max_deliveries)
    assert "administrator command" in outcome.failure.message
