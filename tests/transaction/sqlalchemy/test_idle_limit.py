"""The threads that run async jobs keep no more idle connections than the engine's pool may open."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

import pytest
from celery import Celery
from sqlalchemy import event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import Harness
from harness.db.pooling import event_loop, idle_limit
from tests.rigs.workers import State, until

THREADS = 6
CAPACITY = 2
BACKEND = text("SELECT pg_backend_pid()")


class Threads:
    """Runs a job in each of several threads, as a worker's pool would."""

    def __init__(self, harness, engine, executor, state):
        self.job = harness.job
        self.engine = engine
        self._executor = executor
        self._state = state
        self._used_backends = set()
        event.listen(engine.sync_engine, "checkout", self._note_backend)

    def _note_backend(self, connection, *_):
        driver = connection.driver_connection
        self._used_backends.add(driver.get_server_pid() if self.engine.driver == "asyncpg" else driver.info.backend_pid)

    def start(self, job):
        together = threading.Barrier(THREADS)

        def run():
            together.wait(60)
            return job.apply(throw=True).result

        return [self._executor.submit(run) for _ in range(THREADS)]

    def run(self, job):
        return {future.result(60) for future in self.start(job)}

    async def query(self):
        async with self.engine.connect() as connection:
            return await connection.scalar(BACKEND)

    def wait_for_limit(self, backends):
        """Count all of the engine's connections, because a job may reconnect after its handler has returned."""

        def count():
            return len(self._used_backends & {pid for (pid,) in self._state.sql("SELECT pid FROM pg_stat_activity")})

        until(lambda: len(backends) == THREADS and count() == CAPACITY, 60, "surplus connections to close")


@pytest.fixture(params=["asyncpg", "psycopg"])
def threads(request, database, monkeypatch):
    monkeypatch.setattr(event_loop, "_loops", loops := {})
    monkeypatch.setattr(event_loop, "KEEP_FOR", 0)  # an eager job always checks its fence in a transaction
    monkeypatch.setattr(idle_limit, "_CONNECTING", 1)
    url = make_url(database).set(drivername=f"postgresql+{request.param}")
    engine = create_async_engine(url, pool_size=1, max_overflow=CAPACITY - 1)
    with (
        closing(Harness(Celery(broker="memory://", set_as_current=False), sessions=engine)) as harness,
        closing(State(database)) as state,
        ThreadPoolExecutor(THREADS) as executor,
    ):
        yield Threads(harness, engine, executor, state)
    engine.sync_engine.dispose()
    for each in loops.values():
        with each._lock:
            each._close_disposed()
            each.loop.run_until_complete(each.loop.shutdown_default_executor())
            each.loop.close()


@pytest.mark.parametrize(
    "statement", ["SELECT 1", "SET LOCAL app.tenant = 7", "SELECT pg_catalog.set_config('app.tenant', :tenant, true)"]
)
def test_waiting_jobs_give_up_surplus_connections_and_reconnect(threads, statement):
    backends = set()
    answer = Future()

    @threads.job(shared=False, atomic=False)
    async def call():
        async with threads.engine.connect() as connection:
            await connection.execute(text(statement), {"tenant": "acme"})
            backends.add(await connection.scalar(BACKEND))
        await asyncio.wrap_future(answer)
        return await threads.query()

    runs = threads.start(call)
    try:
        threads.wait_for_limit(backends)
    finally:
        answer.set_result(None)
    assert len({run.result(60) for run in runs}) == THREADS


def test_idle_threads_give_up_surplus_connections(threads, caplog):
    @threads.job(shared=False, atomic=False)
    async def call():
        return await threads.query()

    threads.wait_for_limit(threads.run(call))
    assert len(threads.run(call)) == THREADS
    assert f"Async jobs keep at most {CAPACITY} idle connections" in caplog.text


@pytest.mark.parametrize("atomic", [True, False])
def test_every_thread_can_hold_a_connection_at_once(threads, atomic):
    together = threading.Barrier(THREADS)

    @threads.job(shared=False, atomic=atomic)
    async def hold():
        async with threads.engine.connect() as connection:
            await asyncio.to_thread(together.wait, 60)
            return await connection.scalar(BACKEND)

    threads.wait_for_limit(threads.run(hold))


def test_consecutive_transactions_share_a_connection(threads, monkeypatch):
    monkeypatch.setattr(idle_limit, "LINGER", 3600)

    @threads.job(shared=False, atomic=False)
    async def loop():
        return len({await threads.query() for _ in range(3)})

    assert threads.run(loop) == {1}


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT pg_advisory_lock_shared(1)",
        "SET search_path = tenant, public",
        "CREATE TEMP TABLE staging (id int)",
        "DO $$ BEGIN SET app.tenant = 7; END $$",
        "SELECT setseed(0.5)",
        "SELECT set_config('app.user', '7', true), set_config('app.tenant', '7', false)",
        "SELECT set_config('seed', '0.5', true)",
    ],
)
def test_session_state_lasts_until_the_job_ends(threads, monkeypatch, statement):
    monkeypatch.setattr(idle_limit, "LINGER", 0)
    together = threading.Barrier(THREADS)

    @threads.job(shared=False, atomic=False, retry=())
    async def call():
        async with AsyncSession(threads.engine) as session:
            await session.execute(text(statement))
            backend = await session.scalar(BACKEND)
            await session.commit()
            await asyncio.to_thread(together.wait, 60)
            assert await session.scalar(BACKEND) == backend
        return backend

    threads.wait_for_limit(threads.run(call))


def test_error_in_closing_does_not_fail_the_job(threads, caplog):
    def fail(connection, record):
        connection.close()
        raise ValueError("from a listener")

    @threads.job(shared=False, atomic=False)
    async def call():
        return await threads.query()

    event.listen(threads.engine.sync_engine, "close", fail)
    assert len(threads.run(call)) == THREADS
    event.remove(threads.engine.sync_engine, "close", fail)
    assert "Could not close an idle connection" in caplog.text


def test_atomic_jobs_do_not_reconnect(threads, monkeypatch):
    monkeypatch.setattr(event_loop, "KEEP_FOR", 3600)

    @threads.job(shared=False)
    async def write(session: AsyncSession):
        return await session.scalar(BACKEND)

    assert threads.run(write) == threads.run(write)


def test_job_that_ends_as_its_connection_closes_runs_once(threads, monkeypatch, caplog):
    monkeypatch.setattr(idle_limit, "LINGER", 0)
    close = idle_limit._close
    together = threading.Barrier(THREADS)
    local = threading.local()

    async def close_in_the_last_pass(entry):
        await close(entry)
        if job := vars(local).pop("job", None):
            local.closed.set()
            await job

    @threads.job(shared=False, atomic=False, retry=())
    async def call():
        local.closed = asyncio.Event()
        async with threads.engine.connect() as connection:
            backend = await connection.scalar(BACKEND)
            await asyncio.to_thread(together.wait, 60)
            vars(threads.engine.pool)[event_loop._LIMIT]._size = 0  # every connection is surplus
            local.job = asyncio.current_task()
        await local.closed.wait()
        return backend

    monkeypatch.setattr(idle_limit, "_close", close_in_the_last_pass)
    assert len(threads.run(call)) == THREADS
    assert "Could not close" not in caplog.text
