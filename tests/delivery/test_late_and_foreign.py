"""Late duplicates, outages of other databases, and rows that the relay cannot publish."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Dead, Deferred, Events, Outcome
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver
from tests.rigs.publishing import assemble_relay, row_by_row

LIMITS = Timeouts(fence_wait=0.5, outage_hold=3.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}))
OLD = datetime.now(UTC) - timedelta(days=9)
Run = Callable[..., Outcome]


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database, pool_size=2)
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


@pytest.mark.parametrize("late", [{}, {"redelivered": True}, {"generation": 3, "dispatches": 2}])
def test_message_older_than_fence_retention_does_not_run(run: Run, late: dict[str, Any]) -> None:
    outcome = run(replace(Delivery(ARRIVAL, sent_at=OLD), **late))
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.too_old


def test_recent_redelivery_runs(run: Run) -> None:
    assert isinstance(run(Delivery(ARRIVAL, sent_at=datetime.now(UTC), redelivered=True)), Completed)


def test_outage_of_another_database_is_a_failed_attempt(run: Run) -> None:
    elsewhere = create_engine("postgresql+psycopg2://nobody@127.0.0.1:1/gone")

    def call(*_: Any) -> None:
        with elsewhere.connect():
            pass

    outcome = run(Delivery(ARRIVAL), call)
    assert isinstance(outcome, Deferred)
    assert outcome.spends_attempt
    assert outcome.failure.error_type.endswith("OperationalError")


def raising(code: str) -> Any:
    def call(args: Any, kwargs: Any, session: Session, job: Any) -> None:
        session.execute(text(f"DO $$ BEGIN RAISE EXCEPTION 'no' USING ERRCODE = '{code}'; END $$"))

    return call


@pytest.mark.parametrize("code", ["53100", "25006", "58030"])
def test_unwritable_database_consumes_no_attempt_or_delivery(code: str, run: Run, db: Database, store: Store) -> None:
    copy = Delivery(ARRIVAL)
    for _ in range(2 * LIMITS.max_deliveries):
        outcome = run(copy, raising(code))
        assert isinstance(outcome, Deferred)
        assert not outcome.spends_attempt
        assert outcome.delay > 0
        with db.begin() as session:
            row = store.inbox.find(session, copy.key)
        assert row is not None
        assert (row.attempts, row.deliveries) == (0, 0)
        assert row.failures[-1]["message"].startswith("(psycopg2.errors")
        copy = Delivery(ARRIVAL, generation=row.generation, dispatches=1)
    assert isinstance(run(copy), Completed)


def test_query_that_fills_the_shared_memory_is_a_failed_attempt(run: Run) -> None:
    message = 'could not resize shared memory segment "/PostgreSQL.1423" to 8388608 bytes: No space left on device'
    statement = text(f"DO $$ BEGIN RAISE EXCEPTION '{message}' USING ERRCODE = '53100'; END $$")
    outcome = run(Delivery(ARRIVAL), lambda session, job: session.execute(statement))
    assert (type(outcome), outcome.spends_attempt) == (Deferred, True)


@pytest.mark.parametrize("code", ["53200", "53400"])
def test_exceeding_server_resources_is_a_failed_attempt(code: str, run: Run) -> None:
    outcome = run(Delivery(ARRIVAL), raising(code))
    assert isinstance(outcome, Deferred)
    assert outcome.spends_attempt


def test_handler_that_ends_the_transaction_leaves_no_half_done_work(db: Database, run: Run) -> None:
    def call(args: Any, kwargs: Any, session: Session, job: Any) -> None:
        session.execute(text("CREATE TABLE half (n int)"))
        session.connection().commit()

    outcome = run(Delivery(ARRIVAL), call)
    assert isinstance(outcome, Dead)
    with db.begin() as session:
        assert session.scalar(text("SELECT to_regclass('half')")) is None
        assert session.scalar(text("SELECT state FROM core.processed_jobs")) == "dead"


def test_unpublishable_row_does_not_block_others(db: Database, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.relay.dispatcher.REFUSED_DELAY", 3600.0)
    sent: list[str] = []

    def publish(row: InboxRow) -> None:
        if row.job_id == "bad":
            raise ValueError("refused")
        sent.append(row.job_id)

    with db.begin() as session:
        for job_id in ("bad", "good1", "good2"):
            store.inbox.add(session, replace(ARRIVAL, job_id=job_id))
    relay = assemble_relay(db, store, "s", row_by_row(publish), Events())
    for _ in range(2):  # the batch fails, then row-by-row publishing finds the bad row
        with pytest.raises(ValueError, match="refused"):
            relay.step()
        assert sent == []
    assert relay.step() == 2
    assert sent == ["good1", "good2"]
    with db.begin() as session:
        row = store.inbox.find(session, replace(Delivery(ARRIVAL), arrival=replace(ARRIVAL, job_id="bad")).key)
        assert row is not None
        assert session.scalar(text("SELECT relay_error FROM core.inbox")) == "ValueError: refused"


class Killed(BaseException):
    """Simulates the death of the process."""


def test_relay_that_dies_while_it_connects_holds_up_no_job(db: Database, store: Store) -> None:
    def dies() -> None:
        raise Killed

    sent: list[str] = []
    with db.begin() as session:
        store.inbox.add(session, ARRIVAL)
    publish = row_by_row(lambda row: sent.append(row.job_id))
    with pytest.raises(Killed):
        assemble_relay(db, store, "s", publish, Events(), connect=dies).step()
    assert assemble_relay(db, store, "s", publish, Events()).step() == 1
    assert sent == ["j1"]


def test_relay_connection_error_is_recorded_on_rows(
    db: Database, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("harness.relay.dispatcher.REFUSED_DELAY", 0.0)
    connect_errors, sent = [ConnectionRefusedError("no broker")] * 3, list[str]()

    def connect() -> None:
        if connect_errors:
            raise connect_errors.pop()

    relay = assemble_relay(db, store, "s", row_by_row(lambda row: sent.append(row.job_id)), Events(), connect=connect)
    assert relay.step() == 0
    assert len(connect_errors) == 3, "it connects when there is something to send"
    with db.begin() as session:
        store.inbox.add(session, ARRIVAL)
    for _ in range(3):
        with pytest.raises(ConnectionRefusedError):
            relay.step()
    with db.begin() as session:
        assert session.scalar(text("SELECT relay_error FROM core.inbox")) == "ConnectionRefusedError: no broker"
    assert (relay.step(), sent) == (1, ["j1"])
