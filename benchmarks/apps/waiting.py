"""A job that waits for a slow service and then inserts its row."""

import asyncio
from typing import Any

from celery import Celery
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import sessionmaker

from benchmarks.apps import coroutines
from benchmarks.apps.common import CREDITS, RETRIES
from benchmarks.apps.ledger import DEFAULT_POOL_SIZE, new_engine, write
from benchmarks.apps.plain import committing

#: The setup whose engine has the pool that the manual recommends, in place of SQLAlchemy's default.
RECIPE = "recipe"


def task(app: Celery) -> None:
    """A plain task, which takes a connection after its wait."""
    credit, _ = committing(_create_engine(app))
    app.task(name=CREDITS[0], shared=False, **RETRIES)(credit)


def job(app: Celery) -> None:
    """A default job, which waits inside its transaction."""
    _add_job(app, sessionmaker(_create_engine(app)), write)


def not_atomic(app: Celery) -> None:
    """The plain task's body as a job."""
    engine = _create_engine(app)
    credit, _ = committing(engine)
    _add_job(app, sessionmaker(engine), credit, atomic=False)


def async_job(app: Celery) -> None:
    """A default job on asyncpg."""

    async def credit(session: AsyncSession, account_id: int, points: int, sent: float, pause: float) -> None:
        await asyncio.sleep(pause)
        await coroutines.write(session, account_id, points, sent)

    _add_job(app, _create_async_sessions(app), credit)


def async_not_atomic(app: Celery) -> None:
    """A job on asyncpg that takes a connection after its wait."""
    sessions = _create_async_sessions(app)

    async def credit(account_id: int, points: int, sent: float, pause: float) -> None:
        await asyncio.sleep(pause)
        async with sessions.begin() as session:
            await coroutines.write(session, account_id, points, sent)

    _add_job(app, sessions, credit, atomic=False)


def _create_engine(app: Celery) -> Engine:
    return new_engine(15, max_overflow=0) if RECIPE in app.main.split("_") else new_engine(DEFAULT_POOL_SIZE)


def _create_async_sessions(app: Celery) -> async_sessionmaker[AsyncSession]:
    return coroutines.create_sessions(100 if RECIPE in app.main.split("_") else DEFAULT_POOL_SIZE)


def _add_job(app: Celery, sessions: Any, handler: Any, **options: Any) -> None:
    from harness import Harness  # which the plain worker must not import

    Harness(app, sessions=sessions).job(name=CREDITS[0], shared=False, **options)(handler)
