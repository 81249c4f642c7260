"""The statements that the harness sends past SQLAlchemy's asyncio adapters work behind PgBouncer."""

import asyncio
import select
from contextlib import ExitStack, closing, suppress
from functools import partial

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import NullPool, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import Harness
from harness.db.pooling import event_loop
from tests.rigs.apps.adapters import FOR_PGBOUNCER
from tests.rigs.servers import run_sql

pytestmark = pytest.mark.pgbouncer
SERVICE = "o'neil\\'); --%s \\ é"
SETUPS = {
    "asyncpg-cached": ("asyncpg", {}),
    "asyncpg-uncached": ("asyncpg", FOR_PGBOUNCER),
    "psycopg-cached": ("psycopg", {"prepare_threshold": 0}),
    "psycopg-uncached": ("psycopg", {"prepare_threshold": None}),
}


@pytest.fixture(params=SETUPS)
def harness(request, servers, database, monkeypatch):
    monkeypatch.setattr("harness.transaction.notify._last_sent", {})
    monkeypatch.setattr(event_loop, "_loops", loops := {})
    driver, connect_args = SETUPS[request.param]
    with ExitStack() as stack:
        # Before 1.21, PgBouncer supports prepared statements only if there is one server connection.
        pooler = servers.own_pgbouncer(database, size=3 if "uncached" in request.param else 1)
        stack.callback(servers.discard, pooler)
        url = make_url(pooler.url).set(drivername=f"postgresql+{driver}")
        create_engine = partial(create_async_engine, url, connect_args=connect_args, poolclass=NullPool)
        app = stack.enter_context(Celery(broker="memory://", set_as_current=False))
        made = Harness(app, service=SERVICE, sessions=create_engine())
        stack.callback(made.close)
        made.create_engine = create_engine
        yield made
    for loop in (each.loop for each in loops.values()):
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


def test_enqueue_notifies_with_the_exact_service_name(harness, database):
    @harness.job(shared=False)
    async def run():
        pass

    async def enqueue():
        async with harness.create_engine().connect() as connection, AsyncSession(connection) as session:
            await harness.enqueue(session, run)
            await session.commit()
            await harness.enqueue(session, run)  # the connection is back in transactional mode
            await session.rollback()

    with closing(psycopg2.connect(database)) as listener, listener.cursor() as cursor:
        listener.autocommit = True
        cursor.execute("LISTEN harness_core")
        asyncio.run(enqueue())
        assert select.select([listener], [], [], 30)[0]
        listener.poll()
        assert [note.payload for note in listener.notifies] == [SERVICE]
    assert run_sql(database, "SELECT service FROM core.inbox") == [(SERVICE,)]


def test_savepoints_roll_back_and_none_is_prepared(harness, database):
    @harness.job(shared=False)
    async def run(session: AsyncSession):
        await session.execute(text("SELECT count(*) FROM numbers"))
        for divisor in (1, 0, 2):
            with suppress(DBAPIError):
                async with session.begin_nested():
                    await session.execute(text(f"INSERT INTO numbers VALUES ({divisor})"))
                    await session.execute(text(f"SELECT 1 / {divisor}"))
        prepared = await session.scalars(text("SELECT statement FROM pg_prepared_statements"))
        return [statement for statement in prepared if "SAVEPOINT" in statement]

    run_sql(database, "CREATE TABLE numbers (n int)")
    assert [run.apply(throw=True).result for _ in range(2)] == [[], []]
    assert run_sql(database, "SELECT n FROM numbers ORDER BY n") == [(1,), (1,), (2,), (2,)]
