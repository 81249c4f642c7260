"""A handler that reads a row and updates it with SQLAlchemy's ORM: synchronous and async, as a task and as a job."""

import asyncio
from functools import cache

from celery import Celery
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from benchmarks.apps.common import CREDITS, RETRIES
from benchmarks.apps.coroutines import create_sessions
from benchmarks.apps.ledger import new_engine


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    __table_args__ = ({"schema": "bench"},)
    id: Mapped[int] = mapped_column(primary_key=True)
    points: Mapped[int]


def update(session: Session, account_id: int, points: int, sent: float) -> None:
    session.get_one(Entry, account_id).points += points


async def update_async(session: AsyncSession, account_id: int, points: int, sent: float) -> None:
    (await session.get_one(Entry, account_id)).points += points


def task(app: Celery) -> None:
    sessions = sessionmaker(new_engine())

    def credit(account_id: int, points: int, sent: float) -> None:
        with sessions.begin() as session:
            update(session, account_id, points, sent)

    app.task(name=CREDITS[0], shared=False, **RETRIES)(credit)


def job(app: Celery) -> None:
    from harness import Harness  # which the plain worker must not import

    Harness(app, sessions=sessionmaker(new_engine()), track=["*"]).job(name=CREDITS[0], shared=False)(update)


def once(app: Celery) -> None:
    from harness import Harness

    sessions = sessionmaker(new_engine())
    harness = Harness(app, sessions=sessions, track=["*"])

    @harness.job(name=CREDITS[0], shared=False, atomic=False)
    def credit(account_id: int, points: int, sent: float) -> None:
        with sessions.begin() as session:
            if harness.once(session, "credit"):
                update(session, account_id, points, sent)


def async_task(app: Celery) -> None:
    """A plain task at its fastest: each pool process has one loop, and so can keep its connection."""
    sessions = create_sessions()
    get_loop = cache(asyncio.new_event_loop)

    async def commit(account_id: int, points: int, sent: float) -> None:
        async with sessions.begin() as session:
            await update_async(session, account_id, points, sent)

    def credit(account_id: int, points: int, sent: float) -> None:
        get_loop().run_until_complete(commit(account_id, points, sent))

    app.task(name=CREDITS[0], shared=False, **RETRIES)(credit)


def async_job(app: Celery) -> None:
    from harness import Harness

    Harness(app, sessions=create_sessions(), track=["*"]).job(name=CREDITS[0], shared=False)(update_async)
