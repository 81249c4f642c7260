"""Jobs with external effects: no crash, duplicate or outage calls the handler twice or guesses its outcome."""

import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.canvas import step
from harness.core.errors import AlreadyReplayed, ConfigError, NotReady, OutcomeUnknown, Permanent
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.delivery import external
from harness.delivery.context import Context
from harness.delivery.external import ExternalAttempt, kill_self_after
from harness.delivery.job import Job
from harness.delivery.protocol import classify_unowned
from harness.delivery.types import Delivery, External, JobSpec, Timeouts
from harness.failures.failure import Failure, Kind, Reason
from harness.failures.policy import Policy
from harness.maintenance.replay import replay
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Events, Outcome, Stale
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure

LIMITS = Timeouts(fence_wait=30.0, outage_hold=60.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
PLAIN = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}))
SPEC = replace(PLAIN, external=External(limit=20.0, margin=10.0, unknown=(ConnectionResetError,)))
STORE = Store.of("core")
FRESH = Delivery(ARRIVAL, claim="100000000000000007 20")
FAILED = Failure(Kind.timed_out, "TimeLimitExceeded", "the hard time limit of 20 s was exceeded")
CRASHED = Failure(Kind.crashed, "WorkerLostError", "exited with signal 9")
Call = Callable[..., Any]


class SimulatedCrash(BaseException):
    """Simulates the death of the process. No harness code may run after it."""


@pytest.fixture(autouse=True)
def reset_handler_calls() -> None:
    """Reset the record of handler calls, because all tests reuse one claim number."""
    vars(external._called).clear()


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database, pool_size=4)
    with made.begin() as session:
        session.execute(text("CREATE TABLE effects (job_id text UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
    yield made
    made.dispose()


class CountingHandler:
    """A handler that counts its calls and then delegates to `then`."""

    def __init__(self, then: Call = lambda session, job: None) -> None:
        self.count, self.keys, self.then = 0, set[str](), then

    def __call__(self, args: Any, kwargs: Any, session: Session, job: Job) -> Any:
        self.count += 1
        self.keys.add(job.idempotency_key)
        return self.then(session, job)


def run(db: Database, call: Call, delivery: Delivery = FRESH, spec: JobSpec = SPEC) -> Outcome:
    return deliver(db, STORE, delivery, spec, [], {}, call, LIMITS)


def write_effect(session: Session, job: Job | None = None) -> None:
    session.execute(text("INSERT INTO effects VALUES ('j1')"))


def query_value(db: Database, statement: str) -> Any:
    with db.begin() as session:
        return session.execute(text(statement)).scalar()


def state(db: Database) -> tuple[Any, int, int, int]:
    """Return the fence state and the numbers of effects, inbox rows and open dead letters."""
    with db.begin() as session:
        row = session.execute(
            text(
                "SELECT (SELECT state FROM core.processed_jobs), (SELECT count(*) FROM effects),"
                " (SELECT count(*) FROM core.inbox),"
                " (SELECT count(*) FROM core.dead_letters WHERE resolved_at IS NULL)"
            )
        ).one()
        return row[0], row[1], row[2], row[3]


def row(db: Database) -> InboxRow:
    with db.begin() as session:
        found = STORE.inbox.find(session, FRESH.key)
    assert found is not None
    return found


def crash_in_handler(db: Database, calls: CountingHandler, delivery: Delivery) -> None:
    """Claim the job and crash inside its handler."""

    def die(*_: Any) -> None:
        raise SimulatedCrash

    calls.then = die
    with pytest.raises(SimulatedCrash):
        deliver(
            db, STORE, delivery, SPEC, [], {}, calls, LIMITS, interrupts=lambda error: isinstance(error, SimulatedCrash)
        )


def abandon_claim(db: Database) -> Delivery:
    """Crash in the handler and expire the claim. Return the delivery that the relay would send next."""
    crash_in_handler(db, CountingHandler(), FRESH)
    return expire(db)


def expire(db: Database) -> Delivery:
    query_value(db, "UPDATE core.inbox SET available_at = now() - interval '1 s' RETURNING 1")
    return Delivery(ARRIVAL, generation=row(db).generation, dispatches=1)


def test_claim_and_message_commit_before_handler_runs(db: Database) -> None:
    seen: list[Any] = []

    def inspect_claim(session: Session, job: Job) -> str:
        seen.append((state(db), row(db).message, query_value(db, "SELECT available_at FROM core.inbox")))
        is_open = "datname = current_database() AND state = 'idle in transaction'"
        seen.append(query_value(db, f"SELECT count(*) FROM pg_stat_activity WHERE {is_open}"))
        write_effect(session)
        return "answer"

    before = query_value(db, "SELECT now()")
    assert run(db, CountingHandler(inspect_claim)) == Completed("answer")
    (claimed, message, expires), idle = seen
    assert claimed == ("claimed", 0, 1, 0)
    assert message == ARRIVAL.message
    assert before <= expires - timedelta(seconds=30) <= query_value(db, "SELECT now()")
    assert idle == 0, "no transaction is open during the external call"
    assert state(db) == ("done", 1, 0, 0)
    assert run(db, CountingHandler()) == Duplicate()


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ValueError("no"), None),
        (NotReady("no"), None),
        (Permanent("no"), Reason.permanent),
        (OutcomeUnknown("no answer"), Reason.outcome_unknown),
        (ConnectionResetError("no answer"), Reason.outcome_unknown),
    ],
)
def test_recording_failure_releases_claim(db: Database, error: Exception, reason: Reason | None) -> None:
    def fail(session: Session, job: Job) -> None:
        write_effect(session)
        raise error

    outcome = run(db, CountingHandler(fail))
    if reason is None:
        assert isinstance(outcome, Deferred)
        assert state(db) == ("waiting", 0, 1, 0)
        again = CountingHandler()
        assert isinstance(run(db, again, Delivery(ARRIVAL, generation=row(db).generation)), Completed)
        assert (again.count, state(db)) == (1, ("done", 0, 0, 0))
    else:
        assert isinstance(outcome, Dead)
        assert (outcome.reason, state(db)) == (reason, ("dead", 0, 0, 1))


def test_duplicates_of_claimed_job_are_stale(db: Database) -> None:
    others = CountingHandler()
    seen: list[Outcome] = []

    def meanwhile(*_: Any) -> None:
        claim = row(db).generation
        seen.append(run(db, others, Delivery(ARRIVAL)))
        seen.append(run(db, others, Delivery(ARRIVAL, redelivered=True)))
        seen.append(run(db, others, Delivery(ARRIVAL, generation=3)))
        seen.append(run(db, others, Delivery(ARRIVAL, generation=3, dispatches=2)))
        seen.append(run(db, others, Delivery(ARRIVAL, generation=claim, dispatches=1)))  # the claim has not expired
        seen.append(run(db, others, Delivery(ARRIVAL), PLAIN))
        seen.append(record_failure(db, STORE, Delivery(ARRIVAL), CRASHED, Policy(), LIMITS))
        seen.append(
            record_failure(db, STORE, Delivery(ARRIVAL, claim="100000000000000008 20"), CRASHED, Policy(), LIMITS)
        )

    assert isinstance(run(db, CountingHandler(meanwhile)), Completed)
    assert seen == [Stale()] * 8
    assert others.count == 0
    assert state(db) == ("done", 0, 0, 0)


@pytest.mark.parametrize("times", [1, 6])
@pytest.mark.parametrize("spec", [SPEC, PLAIN])
def test_expired_claim_becomes_a_dead_letter_without_running(db: Database, spec: JobSpec, times: int) -> None:
    late = replace(abandon_claim(db), dispatches=times)
    query_value(db, f"UPDATE core.inbox SET deliveries = {times} RETURNING 1")
    again = CountingHandler()
    outcome = run(db, again, late, spec)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, again.count, state(db)) == (Reason.outcome_unknown, 0, ("dead", 0, 0, 1))
    assert "may have taken effect" in outcome.failure.message
    assert run(db, again, late) == Stale(dead=True)
    assert again.count == 0


def test_expired_claim_takes_precedence_over_unknown_task(db: Database) -> None:
    late = abandon_claim(db)
    unknown = Failure(Kind.unknown_task, "LookupError", "?")
    outcome = record_failure(db, STORE, late, unknown, Policy(), LIMITS)
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.outcome_unknown


def test_claimed_job_does_not_rerun_under_new_consumer_name(db: Database) -> None:
    late, again = abandon_claim(db), CountingHandler()
    outcome = run(db, again, late, replace(SPEC, consumer="s/stable"))
    assert isinstance(outcome, Dead)
    assert (outcome.reason, again.count) == (Reason.outcome_unknown, 0)


def test_concurrent_deliveries_of_expired_claim_write_one_dead_letter(db: Database) -> None:
    late, again = abandon_claim(db), CountingHandler()
    with ThreadPoolExecutor(4) as threads:
        outcomes = list(threads.map(lambda _: run(db, again, late), range(8)))
    assert sorted(type(outcome).__name__ for outcome in outcomes) == ["Dead"] + ["Stale"] * 7
    assert query_value(db, "SELECT count(*) FROM core.dead_letters") == 1
    assert query_value(db, "SELECT count(*) FROM core.audit_log") == 1
    assert again.count == 0


@pytest.mark.parametrize("redelivered", [False, True])
def test_parent_dead_letters_claim_of_dead_child_immediately(db: Database, redelivered: bool) -> None:
    delivery = replace(FRESH, redelivered=redelivered)
    crash_in_handler(db, CountingHandler(), delivery)
    outcome = record_failure(db, STORE, delivery, FAILED, Policy(), LIMITS)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, outcome.failure.error_type) == (Reason.outcome_unknown, "TimeLimitExceeded")
    assert "hard time limit" in outcome.failure.message
    assert state(db) == ("dead", 0, 0, 1)


def test_crash_before_claim_is_a_failed_attempt(db: Database) -> None:
    outcome = record_failure(db, STORE, FRESH, CRASHED, Policy(), LIMITS)
    assert isinstance(outcome, Deferred)
    assert isinstance(run(db, CountingHandler(), Delivery(ARRIVAL, generation=row(db).generation)), Completed)


@pytest.mark.parametrize("how", ["returns", "raises"])
def test_handler_that_outlives_its_claim_cannot_commit(
    db: Database, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    found: list[Outcome] = []

    def late(session: Session, job: Job) -> None:
        write_effect(session)
        found.append(run(db, CountingHandler(), expire(db)))
        if how == "raises":
            raise ValueError("too late")

    with caplog.at_level(logging.ERROR, "harness"):
        assert run(db, CountingHandler(late)) == Stale(dead=True)
    assert isinstance(found[0], Dead)
    assert state(db) == ("dead", 0, 0, 1)
    assert "after its claim had been given up" in caplog.text
    [event] = query_value(db, "SELECT lineage FROM core.dead_letters")
    assert event["event"] == "came_late"
    assert (
        event["handler"] == ("returned" if how == "returns" else "ended with builtins.ValueError")
        or event["handler"] == "ended with ValueError"
    )


def test_late_handler_does_not_affect_running_replay(db: Database) -> None:
    inner = CountingHandler()

    def replayed(session: Session, job: Job) -> None:
        found = run(db, CountingHandler(), expire(db))
        assert isinstance(found, Dead)
        replay(db, STORE, "s", found.dead_letter_id, "ann", Events(), "checked", no_effect=True)
        delivery = Delivery(ARRIVAL, generation=row(db).generation, dispatches=1)
        crash_in_handler(db, inner, delivery)
        with pytest.raises(AlreadyReplayed):
            replay(db, STORE, "s", found.dead_letter_id, "bob", Events(), "checked", no_effect=True)
        write_effect(session)

    outer = CountingHandler(replayed)
    assert run(db, outer) == Stale()
    assert state(db)[:3] == ("claimed", 0, 1), "the replay keeps its claim"
    assert outer.keys == inner.keys


def test_unknown_outcome_can_be_replayed_manually(db: Database) -> None:
    first = abandon_claim(db)
    letter = run(db, CountingHandler(), first)
    assert isinstance(letter, Dead)
    replay(db, STORE, "s", letter.dead_letter_id, "ann", Events(), "checked", no_effect=True)
    calls = CountingHandler(write_effect)
    assert isinstance(run(db, calls, Delivery(ARRIVAL, generation=row(db).generation, dispatches=1)), Completed)
    assert (calls.count, state(db)) == (1, ("done", 1, 0, 0))
    assert query_value(db, "SELECT status FROM core.dead_letters") == "replayed"


# Lost responses and database errors


@pytest.mark.parametrize("committed", [True, False])
def test_lost_claim_response_calls_handler_once(db: Database, monkeypatch: pytest.MonkeyPatch, committed: bool) -> None:
    claim, lost = ExternalAttempt.claim, []

    def disconnecting(self: ExternalAttempt) -> Any:
        if not lost:
            lost.append(claim(self) if committed else None)
            raise DatabaseUnavailable("lost")
        return claim(self)

    monkeypatch.setattr(ExternalAttempt, "claim", disconnecting)
    calls = CountingHandler(write_effect)
    assert isinstance(run(db, calls), Completed)
    assert (calls.count, state(db)) == (1, ("done", 1, 0, 0))


@pytest.mark.parametrize("wrote", [True, False])
@pytest.mark.parametrize("committed", [True, False])
def test_lost_commit_response_is_resolved_from_fence(
    db: Database, monkeypatch: pytest.MonkeyPatch, committed: bool, wrote: bool
) -> None:
    commit, lost = Session.commit, []

    def disconnecting(session: Session) -> None:
        if session.get_bind().__class__.__name__ == "Connection" and type(session).__name__ == "WorkSession":
            raw: Any = session.connection().connection.dbapi_connection
            if committed:
                raw._end_after(raw.guard.tripwire.get_closing(), "COMMIT")
            raw.close()
            lost.append(1)
            raise OperationalError("COMMIT", {}, Exception("server closed the connection"))
        commit(session)

    calls = CountingHandler(write_effect if wrote else lambda *_: None)
    with monkeypatch.context() as patched:
        patched.setattr(Session, "commit", disconnecting)
        outcome = run(db, calls)
    assert lost == [1]
    assert calls.count == 1
    if committed:
        assert outcome == Duplicate()
        assert state(db) == ("done", int(wrote), 0, 0)
    elif not wrote:
        assert outcome == Completed()
        assert state(db) == ("done", 0, 0, 0)
    else:
        assert isinstance(outcome, Dead)
        assert outcome.reason is Reason.outcome_unknown
        assert state(db) == ("dead", 0, 0, 1)


def test_commit_failure_after_call_is_an_unknown_outcome(db: Database) -> None:
    query_value(db, "INSERT INTO effects VALUES ('j1') RETURNING 1")  # the constraint is deferred until COMMIT
    calls = CountingHandler(write_effect)
    outcome = run(db, calls)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count) == (Reason.outcome_unknown, 1)
    assert "the handler returned" in outcome.failure.message


def test_deadlock_in_handler_is_not_retried_immediately(db: Database) -> None:
    def deadlock(session: Session, job: Job) -> None:
        session.execute(text("DO $$ BEGIN RAISE EXCEPTION 'no' USING ERRCODE = '40P01'; END $$"))

    calls = CountingHandler(deadlock)
    assert isinstance(run(db, calls), Deferred)
    assert calls.count == 1


def test_remote_server_error_is_not_a_lost_connection(db: Database) -> None:
    def query_remote(session: Session, job: Job) -> None:
        words = "server closed the connection unexpectedly"
        session.execute(text(f"DO $$ BEGIN RAISE EXCEPTION '{words}' USING ERRCODE = '08006'; END $$"))

    outcome = run(db, CountingHandler(query_remote))
    assert isinstance(outcome, Deferred)
    assert outcome.failure.kind is Kind.transient


@pytest.mark.parametrize("code", ["53100", "53200", "58030", "25006"])
def test_unwritable_database_is_an_unknown_outcome(db: Database, code: str) -> None:
    """The handler may have made its external call before its SQL failed, so it must not be retried."""

    def charges_then_writes(session: Session, job: Job) -> None:
        session.execute(text(f"DO $$ BEGIN RAISE EXCEPTION 'no space left' USING ERRCODE = '{code}'; END $$"))

    calls = CountingHandler(charges_then_writes)
    outcome = run(db, calls)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count) == (Reason.outcome_unknown, 1)


def test_delivery_restarted_in_same_process_does_not_repeat_call(db: Database) -> None:
    """This happens when a soft time limit fires after the handler returns but before the outcome is recorded."""
    calls = CountingHandler()
    abandon_claim(db)
    outcome = run(db, calls, FRESH)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count) == (Reason.outcome_unknown, 0)


def test_failure_is_recorded_after_database_outage(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    module = sys.modules["harness.delivery.executor"]
    original, lost = module.record_failure, []

    def disconnecting(*args: Any, **kwargs: Any) -> Any:
        if not lost:
            lost.append(1)
            raise DatabaseUnavailable("lost")
        return original(*args, **kwargs)

    monkeypatch.setattr(module, "record_failure", disconnecting)

    def fail(session: Session, job: Job) -> None:
        raise Permanent("no")

    calls = CountingHandler(fail)
    outcome = run(db, calls)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count, lost) == (Reason.permanent, 1, [1])


# Interaction with other job options


@pytest.mark.parametrize(
    ("delivery", "reason"),
    [
        (replace(FRESH, expires=datetime.now(UTC) - timedelta(hours=1)), Reason.expired),
        (replace(FRESH, revoked="revoked"), Reason.revoked),
        (replace(FRESH, sent_at=datetime.now(UTC) - timedelta(days=9)), Reason.too_old),
    ],
)
def test_expired_revoked_or_too_old_job_is_not_claimed(db: Database, delivery: Delivery, reason: Reason) -> None:
    calls = CountingHandler()
    outcome = run(db, calls, delivery)
    assert isinstance(outcome, Dead)
    assert (outcome.reason, calls.count, state(db)) == (reason, 0, ("dead", 0, 0, 1))


def test_job_is_deferred_until_eta(db: Database) -> None:
    calls = CountingHandler()
    assert isinstance(run(db, calls, replace(FRESH, eta=datetime.now(UTC) + timedelta(hours=1))), Deferred)
    assert calls.count == 0
    assert isinstance(run(db, calls, Delivery(ARRIVAL, generation=row(db).generation, dispatches=1)), Completed)


def test_claim_reuses_enqueued_row_with_same_id(db: Database) -> None:
    with db.begin() as session:
        STORE.inbox.add(session, ARRIVAL)
    calls = CountingHandler(write_effect)
    assert isinstance(run(db, calls, FRESH), Completed)
    assert isinstance(run(db, calls, Delivery(ARRIVAL, generation=0, dispatches=1)), Duplicate)
    assert (calls.count, state(db)) == (1, ("done", 1, 0, 0))


def test_inbox_row_remains_until_callbacks_are_sent(db: Database) -> None:
    delivery = replace(FRESH, has_callbacks=True)
    outcome = deliver(db, STORE, delivery, SPEC, [], {}, CountingHandler(lambda *_: 7), LIMITS, keep=step.encode_result)
    assert outcome == Completed(7)
    assert state(db) == ("done", 0, 1, 0)
    again = deliver(
        db,
        STORE,
        replace(expire(db), has_callbacks=True),
        SPEC,
        [],
        {},
        CountingHandler(),
        LIMITS,
        keep=step.encode_result,
    )
    assert isinstance(again, Duplicate)
    assert step.decode_result(again.result) == 7
    classify_unowned(Context(db, STORE, FRESH, LIMITS))
    assert state(db) == ("done", 0, 0, 0)


def test_kill_self_after_terminates_process_at_deadline() -> None:
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        with kill_self_after(60.0):
            pass
        with kill_self_after(0.2):
            time.sleep(30)
        os._exit(0)
    _, status = os.waitpid(pid, 0)
    assert os.WIFSIGNALED(status)
    assert os.WTERMSIG(status) == signal.SIGALRM


def test_unusable_connection_after_the_claim_is_an_ordinary_failure(db: Database) -> None:
    def unusable(*_: Any) -> Any:
        raise ConfigError("sessions is not bound")

    calls = CountingHandler()
    outcome = run(db, calls, spec=replace(SPEC, transaction=unusable))
    assert outcome.failure.kind is not Kind.outcome_unknown
    assert (outcome.failure.message, calls.count) == ("sessions is not bound", 0)
