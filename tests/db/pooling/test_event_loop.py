"""Async jobs keep connections of their own, which follow the application's engine."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from celery import Celery
from sqlalchemy import event, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from harness import Harness, UsageError
from tests.rigs.workers import State, until


class Shop:
    def __init__(self, url, driver):
        self.engine = create_async_engine(make_url(url).set(drivername=f"postgresql+{driver}"))
        self.harness = Harness(Celery(broker="memory://", set_as_current=False), sessions=self.engine)
        self.state = State(url)

        @self.harness.job(name="run", shared=False, atomic=False)
        async def run():
            return await self.body()

        self.job = run

    def run(self, body):
        """Await `body()` in a job."""
        self.body = body
        return self.job.apply(throw=True).result

    async def identify(self):
        async with self.engine.connect() as connection:
            return await connection.scalar(text("SELECT pg_backend_pid()"))

    def is_open(self, backend):
        return bool(self.state.sql("SELECT FROM pg_stat_activity WHERE pid = :pid", pid=backend))

    def close(self):
        asyncio.run(self.engine.dispose())
        self.harness.close()
        self.state.close()


@pytest.fixture(params=["asyncpg", "psycopg"])
def shop(request, database):
    with closing(Shop(database, request.param)) as made:
        yield made


def test_jobs_reuse_a_connection_that_other_loops_never_get(shop):
    async def plain_task():
        try:
            return await shop.identify()
        finally:
            await shop.engine.dispose()

    first = shop.run(shop.identify)
    assert shop.run(shop.identify) == first
    assert asyncio.run(plain_task()) != first


@pytest.mark.parametrize("caller", ["job", "plain task", "synchronous code", "another thread"])
def test_dispose_closes_the_connections_of_jobs(shop, caller):
    backend = shop.run(shop.identify)
    if caller == "job":
        shop.run(shop.engine.dispose)
    elif caller == "plain task":
        asyncio.run(shop.engine.dispose())
    elif caller == "synchronous code":
        shop.engine.sync_engine.dispose()
    else:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, shop.engine.dispose()).result()
    until(lambda: not shop.is_open(backend))
    assert shop.run(shop.identify) != backend


def test_dispose_during_a_job_in_another_thread_takes_effect_at_its_end(shop):
    started, disposed = threading.Event(), threading.Event()

    async def wait():
        backend = await shop.identify()
        started.set()
        disposed.wait(60)
        return backend

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(shop.run, wait)
        assert started.wait(60)
        asyncio.run(shop.engine.dispose())
        disposed.set()
    until(lambda: not shop.is_open(running.result()))


def test_one_broken_connection_replaces_the_others(shop):
    async def open_three():
        async with shop.engine.connect(), shop.engine.connect(), shop.engine.connect():
            pass

    shop.run(open_three)
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    shop.state.sql(f"SELECT pg_terminate_backend(pid, 30000) {others}")
    shop.harness.database.dispose()
    with suppress(Exception):  # as on plain SQLAlchemy, the first use reports the restart
        shop.run(shop.identify)
    assert all(shop.run(shop.identify) for _ in range(3))


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
@pytest.mark.parametrize("close", [True, False])
def test_forked_process_leaves_the_connections_to_its_parent(shop, close):
    backend = shop.run(shop.identify)
    if (child := os.fork()) == 0:
        status = 1
        with suppress(BaseException):
            shop.engine.sync_engine.dispose(close=close)
            status = int(shop.run(shop.identify) == backend)
        os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert shop.run(shop.identify) == backend


def test_listener_that_is_added_later_applies_to_jobs(shop):
    shop.run(shop.identify)
    checkouts = []
    event.listen(shop.engine.sync_engine, "checkout", lambda *_: checkouts.append(1))
    shop.run(shop.identify)
    assert checkouts


def test_task_that_a_job_leaves_running_fails_it(shop):
    async def send_receipt():
        await asyncio.Event().wait()

    async def forget():
        return bool(asyncio.create_task(send_receipt()))

    with pytest.raises(UsageError, match=r"send_receipt\(\), which had to be cancelled"):
        shop.run(forget)
