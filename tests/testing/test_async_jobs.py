"""The helpers run async jobs on the application's own driver, in the test's transaction."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing

import pytest
from sqlalchemy import NullPool, make_url, select, text
from sqlalchemy.exc import DBAPIError, MissingGreenlet
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from harness import Harness, Job, JobState, Limit, Permanent, Unique
from harness.testing import Completed, Duplicate

NOTES = text("SELECT note FROM ledger ORDER BY id")


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str]


@pytest.fixture(params=["asyncpg", "psycopg"])
def sessions(request, database):
    url = make_url(database).set(drivername=f"postgresql+{request.param}")
    return async_sessionmaker(create_async_engine(url, poolclass=NullPool), expire_on_commit=False)


@pytest.fixture
def harness(app, sessions):
    with closing(Harness(app, sessions=sessions)) as made:

        @made.job(name="note", shared=False)
        async def note(session: AsyncSession, job: Job, text: str, failures: int = 0) -> str:
            session.add(Entry(note=text))
            await session.flush()
            if job.attempt <= failures:
                raise ConnectionError
            return text

        yield made


@pytest.fixture
def note(harness):
    return harness.app.tasks["note"]


def test_job_runs_once_and_is_rolled_back(harness_jobs, harness_session, note, elsewhere):
    assert harness_jobs.run(note, "a", job_id="one") == Completed("a")
    assert harness_jobs.run(note, "a", job_id="one") == Duplicate()
    assert harness_session.scalars(NOTES).all() == ["a"]
    assert elsewhere.scalars(NOTES).all() == []


def test_retries_follow_the_clock(harness_jobs, harness_session, note):
    harness_jobs.run(note, "a", failures=2)
    harness_jobs.assert_deferred(note, attempts=1, error=ConnectionError)
    assert harness_jobs.advance(1) == []
    assert harness_jobs.drain()[-1].outcome == Completed("a", attempt=3)
    assert harness_session.scalars(NOTES).all() == ["a"]


def test_async_test_shares_rows_and_objects_with_its_jobs(harness, harness_jobs, harness_async_session, elsewhere):
    @harness.job(shared=False)
    async def shout(session: AsyncSession, entry_id: int):
        entry = await session.get(Entry, entry_id)
        entry.note = entry.note.upper()

    async def test(session):
        session.add(entry := Entry(note="a"))
        await session.flush()
        await harness.enqueue(session, shout, entry.id)
        await session.commit()
        assert [ran.outcome for ran in harness_jobs.drain()] == [Completed()]
        assert entry.note == "A"
        assert [row async for row in await session.stream_scalars(select(Entry.note))] == ["A"]

    asyncio.run(test(harness_async_session))
    assert elsewhere.scalars(NOTES).all() == []


@pytest.mark.usefixtures("harness_async_session")
def test_non_atomic_job_commits_into_the_test(harness, harness_jobs, harness_session, sessions, elsewhere):
    @harness.job(shared=False, atomic=False)
    async def step(job: Job):
        async with sessions.begin() as session:
            if await harness.once(session, "step"):
                session.add(Entry(note="once"))
        await job.checkpoint(job.attempt)
        if job.attempt == 1:
            raise ConnectionError

    harness_jobs.run(step)
    assert [ran.outcome for ran in harness_jobs.drain()] == [Completed(attempt=2)]
    assert (harness_session.scalars(NOTES).all(), elsewhere.scalars(NOTES).all()) == (["once"], [])


@pytest.mark.usefixtures("harness_async_session")
def test_dead_letter_is_gated_and_replayed(harness, harness_jobs):
    @harness.job(shared=False, can_replay=lambda session, arguments: bool(session.scalar(NOTES) is None))
    async def fails_once(session: AsyncSession, job: Job):
        if job.replay_of is None:
            raise Permanent("no")

    harness_jobs.run(fails_once)
    assert harness_jobs.can_replay(fails_once)
    assert [type(ran.outcome) for ran in harness_jobs.replay(fails_once)] == [Completed]


@pytest.mark.usefixtures("harness_async_session")
def test_limits_and_unique_keys_are_simulated(harness, harness_jobs):
    @harness.job(shared=False, unique=Unique(debounce=5), limits=Limit("api", rate="1/m", concurrency=1), lock="all")
    async def sync(session: AsyncSession, account: int): ...

    with harness_jobs.running(sync, 1):
        jobs = [sync.delay(account).id for account in (2, 2, 3)]
        assert harness_jobs.advance(10) == []
    assert [type(ran.outcome) for ran in harness_jobs.drain()] == [Completed] * 2
    assert sum(harness_jobs.merged_into(job_id) is not None for job_id in jobs) == 1


@pytest.mark.usefixtures("harness_async_session")
def test_progress_status_and_cancellation_work(harness, harness_jobs):
    @harness.job(shared=False, status=True)
    async def export(session: AsyncSession, job: Job):
        for done in range(3):
            await job.progress(done, 3)
            await job.checkpoint(done)

    harness_jobs.cancel_at(1)
    harness_jobs.run(export, job_id="stopped")
    assert [report.done for report in harness_jobs.progress] == [0, 1]
    export.apply_async(task_id="waiting", countdown=60)
    harness.cancel("waiting")
    assert {status.state for status in harness.status_many(["stopped", "waiting"]).values()} == {JobState.cancelled}


@pytest.mark.parametrize("sessions", ["asyncpg"], indirect=True)
@pytest.mark.usefixtures("harness_async_session")
def test_query_that_asyncpg_rejects_fails_the_async_job_alone(harness, harness_jobs):
    query = text("SELECT count(*) FROM ledger WHERE id = :id").bindparams(id="7")

    @harness.job(shared=False, retry=())
    async def on_asyncpg(session: AsyncSession):
        return await session.scalar(query)

    @harness.job(shared=False)
    def on_psycopg2(session: Session):
        return session.scalar(query)

    harness_jobs.run(on_asyncpg)
    harness_jobs.assert_dead(on_asyncpg)
    assert harness_jobs.run(on_psycopg2) == Completed(0)


def test_lazy_load_fails_as_in_a_worker(harness, harness_jobs):
    @harness.job(shared=False)
    async def loads(session: AsyncSession):
        session.add(entry := Entry(note="a"))
        await session.flush()
        session.expire(entry)
        return entry.note

    harness_jobs.run(loads)
    harness_jobs.assert_deferred(loads, error=MissingGreenlet)


def test_synchronous_session_binds_like_psycopg2(harness_async_session, harness_session, harness_connection):
    harness_session.execute(text("CREATE TABLE a (n int, doc jsonb); CREATE TABLE b (note text DEFAULT ';')"))
    rows = [("1", '{"a": "é"}'), (2, None)]
    assert harness_connection.exec_driver_sql("INSERT INTO a VALUES (%s, %s)", rows).rowcount == 2
    query = text("SELECT doc, ';', '5%' FROM a WHERE n = :n")
    assert harness_session.execute(query, {"n": "1"}).one() == ({"a": "é"}, ";", "5%")
    assert harness_session.scalar(text("SELECT '5%'")) == "5%"


def test_connection_of_a_test_that_runs_no_async_job_is_synchronous(harness_jobs, harness_connection, note):
    note.delay("a")
    harness_jobs.assert_enqueued(note)
    assert not harness_connection.dialect.is_async


def test_async_session_rolls_back_like_a_real_one(harness_async_session, harness_connection):
    function = "CREATE FUNCTION pay() RETURNS int LANGUAGE sql AS 'INSERT INTO ledger DEFAULT VALUES RETURNING 1'"
    harness_connection.execute(text(function))

    async def test(session):
        await session.execute(text("SELECT pay()"))
        await session.rollback()
        with pytest.raises(DBAPIError):
            await session.execute(text("SELECT 1 / 0"))
        await session.rollback()
        assert (await session.scalars(NOTES)).all() == []

    asyncio.run(test(harness_async_session))


def test_sessions_commit_in_any_order_and_stay_closed(harness_async_session, harness_jobs, sessions, note):
    async def test(session):
        async with sessions() as other:
            for each, entry in ((session, first := Entry(note="a")), (other, Entry(note="b"))):
                each.add(entry)
                await each.flush()
            await session.commit()
            await other.commit()
        harness_jobs.run(note, "c")
        async with session.begin():
            assert (first.note, (await session.scalars(NOTES)).all()) == ("a", ["a", "b", "c"])

    asyncio.run(test(harness_async_session))


def test_engine_really_commits_until_the_test_needs_it(harness_jobs, sessions, elsewhere):
    async def endpoint():
        async with sessions.begin() as session:
            session.add(Entry(note="a"))

    asyncio.run(endpoint())
    assert elsewhere.scalars(NOTES).all() == ["a"]


SHOP = """\
import asyncio, os
from typing import Annotated

from celery import Celery
from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel import Field, SQLModel
from sqlmodel.ext.asyncio.session import AsyncSession

from harness import Harness

engine = create_async_engine(os.environ["SHOP_URL"])
app, api = Celery("shop"), FastAPI()
harness = Harness(app, sessions=engine)


class Order(SQLModel, table=True):
    id: int = Field(primary_key=True)
    reply: str = ""


@harness.job
async def ship(session: AsyncSession, order_id: int, port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    (await session.get(Order, order_id)).reply = (await reader.read()).decode()
    writer.close()


async def get_session():
    async with AsyncSession(engine) as session:
        yield session


@api.post("/orders/{order_id}")
async def order(order_id: int, port: int, session: Annotated[AsyncSession, Depends(get_session)]):
    session.add(Order(id=order_id))
    await harness.enqueue(session, ship, order_id, port)
    await session.commit()
"""
TESTS = """\
import asyncio, httpx2, pytest
from fastapi.testclient import TestClient
from shop import Order, SQLModel, api, get_session, ship
from sqlmodel import select


@pytest.fixture(autouse=True)
def tables(harness_connection):
    SQLModel.metadata.create_all(harness_connection)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.{plugin}
@pytest.mark.parametrize("overrides", [True, False])
async def test_order_is_shipped(harness_jobs, harness_async_session, overrides):
    def answer(reader, writer):
        writer.write(b"shipped")
        writer.close()

    api.dependency_overrides = {{get_session: lambda: harness_async_session}} if overrides else {{}}
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api), base_url="http://shop") as client:
            await client.post("/orders/1", params={{"port": server.sockets[0].getsockname()[1]}})
        await asyncio.to_thread(harness_jobs.drain)
    assert (await harness_async_session.exec(select(Order.reply))).all() == ["shipped"]


def test_order_is_enqueued(harness_jobs, harness_async_session):
    api.dependency_overrides = {{get_session: lambda: harness_async_session}}
    with TestClient(api) as client:
        client.post("/orders/1?port=1")
    harness_jobs.assert_enqueued(ship, args=[1, 1])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("plugin", "driver"), [("asyncio", "asyncpg"), ("anyio", "psycopg")])
def test_fastapi_project_is_tested_from_endpoint_to_job(tmp_path, database, plugin, driver):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(TESTS.format(plugin=plugin))
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\nharness_app = shop:app\npythonpath = .\nasyncio_default_fixture_loop_scope = function\n"
    )
    url = make_url(database).set(drivername=f"postgresql+{driver}").render_as_string(hide_password=False)
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "-pno:valkey", "-pno:schemathesis", "-pno:django"]
    environment = os.environ | {"SHOP_URL": url, "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (done.returncode, "3 passed" in done.stdout) == (0, True), done.stdout + done.stderr
