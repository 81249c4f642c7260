"""A job has the same outcome whether or not its first savepoint came with the fence."""

import random
from functools import partial
from operator import attrgetter
from types import SimpleNamespace
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine, make_url, orm, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from harness.db import first_savepoint
from harness.delivery.types import Delivery
from harness.outcomes.outcome import Completed, Dead, Duplicate
from harness.transaction.adapters import Adapters
from harness.transaction.transaction import current_transaction
from tests.delivery.running import DELIVERY, Runner, never, write
from tests.rigs.dead_letters import arrival
from tests.transaction.emulation.programs import make_program, run_program

pytestmark = pytest.mark.slow
INSERT = "INSERT INTO notes (note) VALUES ('kept')"


@pytest.fixture
def runner(place, monkeypatch):
    monkeypatch.setattr(first_savepoint, "_tasks_that_begin_with_one", set())
    return Runner(place, monkeypatch)


@pytest.fixture(params=["psycopg2", "psycopg"])
def sessions(request, database):
    engine = create_engine(make_url(database).set(drivername=f"postgresql+{request.param}"), poolclass=NullPool)
    yield orm.sessionmaker(engine)
    engine.dispose()


def run(runner, sessions, body, delivery=None, **options):
    transaction = Adapters(sessions=sessions).create_transaction
    return runner.run(lambda *_: body(), delivery or Delivery(arrival(uuid4().hex)), transaction=transaction, **options)


def read(sessions):
    with sessions() as session:
        session.execute(text("SELECT FROM notes"))


def run_after_reader(runner, sessions, body, delivery=None, **options):
    """Run `body` as a job whose savepoint is sent with its fence."""
    assert isinstance(run(runner, sessions, partial(read, sessions)), Completed)
    return run(runner, sessions, body, delivery, **options)


def test_savepoint_comes_with_the_fence_only_after_a_run_that_began_with_one(runner, sessions):
    came = []

    def reads():
        came.append(current_transaction().raw.first_savepoint.is_spare)
        read(sessions)

    def writes():
        came.append(current_transaction().raw.first_savepoint.is_spare)
        write(sessions())

    for body in writes, writes, reads, reads, writes, writes:
        assert isinstance(run(runner, sessions, body), Completed)
    assert came == [False, False, False, True, True, False]
    assert runner.read_notes() == ["ran"] * 4


def test_closing_a_reader_keeps_the_fence(runner, sessions):
    def body():
        read(sessions)
        write(sessions())

    assert isinstance(run_after_reader(runner, sessions, body, DELIVERY), Completed)
    assert isinstance(run_after_reader(runner, sessions, never, DELIVERY), Duplicate)
    assert runner.read_notes() == ["ran"]


@pytest.mark.parametrize("deliveries", [0, 2], ids=["new", "with a history"])
def test_closing_a_reader_keeps_an_enqueued_job_done(runner, sessions, deliveries):
    with runner.place.database.begin() as session:
        runner.place.store.inbox.add(session, arrival("j"), fresh=False)
    delivery = runner.relay()
    runner.place.run(f"UPDATE core.inbox SET deliveries = {deliveries}")
    assert isinstance(run_after_reader(runner, sessions, partial(read, sessions), delivery), Completed)
    assert runner.place.run("SELECT state FROM core.processed_jobs WHERE job_id = 'j'") == [("done",)]
    assert runner.place.run("SELECT count(*) FROM core.inbox") == [(0,)]


WRITERS = {
    "a session": lambda sessions: write(sessions(), "kept"),
    "the harness's session": lambda sessions: current_transaction().execute(text(INSERT)),
    "the harness's connection": lambda sessions: current_transaction().raw.run(INSERT),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_closing_a_reader_keeps_an_earlier_write(runner, sessions, writer):
    def body():
        WRITERS[writer](sessions)
        read(sessions)

    assert isinstance(run_after_reader(runner, sessions, body), Completed)
    assert runner.read_notes() == ["kept"]


def test_closing_a_reader_keeps_the_lock_of_the_job(runner, sessions):
    def body():
        read(sessions)
        write(session := sessions(), session.scalar(text("SELECT count(*) > 0 FROM pg_locks WHERE objsubid = 1")))

    assert isinstance(run_after_reader(runner, sessions, body, lock=lambda *_: "key"), Completed)
    assert runner.read_notes() == ["True"]


@pytest.mark.parametrize("way", ["driver_connection", "dbapi_connection.driver_connection"])
def test_closing_a_reader_keeps_an_earlier_write_on_the_async_driver(runner, database, way):
    url = make_url(database).set(drivername="postgresql+psycopg")
    sessions = async_sessionmaker(create_async_engine(url, poolclass=NullPool))
    transaction = partial(Adapters(sessions=sessions).create_transaction, is_async=True)
    came = []

    async def body(writes):
        came.append(current_transaction().raw.first_savepoint.is_spare)
        async with sessions() as session:
            if writes:
                raw = await (await session.connection()).get_raw_connection()
                await attrgetter(way)(raw).execute(INSERT)
            await session.execute(text("SELECT FROM notes"))

    def handler(session, job):
        current_transaction().resolve(body(writes=job.id == "writer"))

    for job_id in "first", "second", "writer":
        assert isinstance(runner.run(handler, Delivery(arrival(job_id)), transaction=transaction), Completed)
    assert came == [False, True, True]
    assert runner.read_notes() == ["kept"]


@pytest.mark.parametrize("writes_first", [False, True], ids=["savepoint taken", "savepoint skipped"])
def test_interleaved_sessions_have_the_same_outcome(runner, sessions, writes_first):
    runner.place.run(
        "ALTER TABLE notes RENAME note TO text; "
        "CREATE FUNCTION add_note(text) RETURNS void LANGUAGE sql AS 'INSERT INTO notes (text) VALUES ($1)'; SELECT 1"
    )

    def body(program):
        if writes_first:
            current_transaction().raw.run("INSERT INTO notes (text) VALUES ('first')")
        run_program(program, SimpleNamespace(Session=sessions))

    def describe(outcome):
        assert isinstance(outcome, Completed | Dead)
        return type(outcome), sorted(runner.place.run("DELETE FROM notes RETURNING text"))

    for seed in range(12):
        job = partial(body, make_program(random.Random(seed)))
        first_savepoint._tasks_that_begin_with_one.clear()
        expected = describe(run(runner, sessions, job, defer_commits=True))
        assert describe(run_after_reader(runner, sessions, job, defer_commits=True)) == expected, seed
