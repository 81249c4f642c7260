"""A worker's job sets the tripwire in its fence's statement, on every supported schema and for restricted roles."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness.db.session import WorkSession
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Stale
from harness.schema.migrations import downgrade
from harness.schema.revisions import OLDEST
from harness.transaction.transaction import current_transaction
from tests.delivery.running import DELIVERY, Runner, never, write
from tests.rigs.dead_letters import arrival
from tests.rigs.servers import run_sql

pytestmark = pytest.mark.slow


@pytest.fixture
def runner(place, monkeypatch):
    return Runner(place, monkeypatch)


def enqueue(runner, *, fresh=True):
    with runner.place.database.begin() as session:
        runner.place.store.inbox.add(session, arrival("j"), fresh=fresh)
    return runner.relay()


@pytest.fixture(params=["sent", "enqueued", "relayed", "enqueued with callbacks", "enqueued with a history"])
def delivery(request, runner):
    if request.param == "sent":
        return DELIVERY
    if request.param == "enqueued with a history":
        delivery = enqueue(runner, fresh=False)
        runner.place.run("UPDATE core.inbox SET deliveries = 2")
        return delivery
    return replace(enqueue(runner, fresh=request.param == "relayed"), has_callbacks="callbacks" in request.param)


@pytest.fixture(params=["newest", "oldest", "no EXECUTE on start_job"])
def schema(request, database, runner, old_grants):
    if request.param == "oldest":
        downgrade(database, revision=OLDEST)
    elif request.param != "newest":
        old_grants()
        run_sql(
            database, "SET ROLE NONE; REVOKE EXECUTE ON FUNCTION core.start_job, core.start_enqueued_job FROM PUBLIC"
        )
    runner.place.database.dispose()


def on_driver(sql):
    current_transaction().raw.run(sql)


def test_job_commits_once_without_an_advisory_lock(runner, schema, delivery):
    def handler(session, job):
        session.execute(text("RESET ALL; SET CONSTRAINTS ALL IMMEDIATE"))
        write(
            session, session.scalar(text("SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND objsubid = 2"))
        )

    assert isinstance(runner.run(handler, delivery), Completed)
    assert isinstance(runner.run(never, delivery), Duplicate)
    assert runner.read_notes() == ["0"]


@pytest.mark.parametrize(("sql", "error"), [("END", "may not commit"), ("ROLLBACK; BEGIN", "has ended while")])
def test_job_that_ends_its_transaction_writes_nothing(runner, schema, delivery, sql, error):
    def handler(session, job):
        write(session)
        on_driver(sql)
        write(session)

    outcome = runner.run(handler, delivery)
    assert isinstance(outcome, Dead)
    assert error in outcome.failure.message
    assert runner.read_notes() == []


def test_plain_job_commits_once(runner, schema, delivery):
    assert isinstance(runner.run(lambda session, job: write(session), delivery), Completed)
    assert isinstance(runner.run(never, delivery), Duplicate)
    assert runner.read_notes() == ["ran"]


@pytest.mark.parametrize("sql", ["SELECT 1", "END"])
def test_constraints_may_be_immediate_before_the_fence(runner, delivery, sql):
    def check_at_once(session, transaction, connection):
        if isinstance(session, WorkSession):
            connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")

    event.listen(Session, "after_begin", check_at_once)
    try:
        outcome = runner.run(lambda session, job: (write(session), on_driver(sql)), delivery)
    finally:
        event.remove(Session, "after_begin", check_at_once)
    assert (type(outcome), runner.read_notes()) == ((Dead, []) if sql == "END" else (Completed, ["ran"]))


def test_new_fence_queues_the_trigger_itself(runner):
    inserted = text("SELECT pg_stat_get_xact_tuples_inserted('core.tripwires'::regclass)")
    assert runner.run(lambda session, job: session.scalar(inserted)) == Completed(0)


def test_fences_can_be_restored_on_a_connection_that_has_run_a_job(runner):
    runner.run()
    with runner.place.database.begin() as session:
        assert session.scalar(text("SELECT current_setting('harness.open_jobs', true)")) == ""
        session.execute(text("CREATE TABLE backup AS TABLE core.processed_jobs; TRUNCATE core.processed_jobs"))
        session.execute(text("INSERT INTO core.processed_jobs TABLE backup"))
    assert isinstance(runner.run(never), Duplicate)


def test_relayed_claim_stores_its_lease(runner, database):
    state = """SELECT f.state, i.generation = h.generation, i.dispatches, i.available_at > h.expires_at,
        i.leased_until > h.expires_at, h.name FROM core.processed_jobs f, core.inbox i, core.holders h"""
    assert isinstance(runner.run(delivery=enqueue(runner), atomic=False), Completed)
    runner.place.run("TRUNCATE core.processed_jobs")
    outcome = runner.run(lambda session, job: run_sql(database, state), enqueue(runner), atomic=False)
    assert outcome == Completed([("claimed", True, 0, True, True, "run")], attempt=1)


def test_stale_relayed_claim_changes_nothing(runner):
    current = enqueue(runner)
    runner.run(never, replace(current, generation=current.generation + 1), atomic=False)
    assert runner.place.run("SELECT FROM core.processed_jobs") == runner.place.run("SELECT FROM core.holders") == []
    assert isinstance(runner.run(delivery=current, atomic=False), Completed)


def test_new_enqueued_job_starts_without_reading_its_row(runner, monkeypatch):
    delivery, seen = enqueue(runner, fresh=False), []
    monkeypatch.setattr(runner.place.store.relayed_fence, "call", never)
    assert isinstance(runner.run(lambda session, job: seen.append(job), delivery), Completed)
    assert [(job.attempt, job.deliveries, job.replay_of) for job in seen] == [(1, 1, None)]
    with runner.place.database.begin() as session:
        assert session.scalar(text("SELECT count(*) FROM core.inbox")) == 0


@pytest.mark.parametrize(("change", "expected"), [("attempts = 2", (3, 1)), ("deliveries = 2", (1, 2))])
def test_enqueued_job_with_a_history_sees_it(runner, change, expected):
    delivery, seen = enqueue(runner, fresh=False), []
    runner.place.run(f"UPDATE core.inbox SET {change}")
    assert isinstance(runner.run(lambda session, job: seen.append(job), delivery), Completed)
    assert [(job.attempt, job.deliveries) for job in seen] == [expected]
    assert isinstance(runner.run(never, delivery), Duplicate)


def test_late_message_of_a_rescheduled_job_leaves_no_fence(runner):
    delivery = enqueue(runner, fresh=False)
    runner.place.run("UPDATE core.inbox SET generation = 7")
    assert isinstance(runner.run(never, delivery), Stale)
    with runner.place.database.begin() as session:
        assert session.scalar(text("SELECT count(*) FROM core.processed_jobs")) == 0
        assert session.scalar(text("SELECT generation FROM core.inbox")) == 7


def test_enqueued_job_resumes_from_its_checkpoint(runner, schema):
    def handler(session, job):
        write(session, str(job.state))
        if job.state is None:
            job.checkpoint("half")
            raise ConnectionError

    assert isinstance(runner.run(handler, enqueue(runner, fresh=False)), Deferred)
    assert isinstance(runner.run(handler, runner.relay()), Completed)
    assert sorted(runner.read_notes()) == ["None", "half"]


@pytest.mark.parametrize(("hours_ago", "age"), [(3, 3), (-3, 0)])
def test_enqueued_job_keeps_its_age_at_a_checkpoint(runner, database, hours_ago, age):
    def handler(session, job):
        job.checkpoint("half")
        return run_sql(database, "SELECT round(extract(epoch FROM now() - created_at) / 3600) FROM core.inbox")

    delivery = replace(enqueue(runner, fresh=False), sent_at=datetime.now(UTC) - timedelta(hours=hours_ago))
    assert runner.run(handler, delivery).result == [(age,)]
