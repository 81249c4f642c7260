"""Jobs and a tracked task on async SQLAlchemy."""

import asyncio
import os

from celery import Celery
from sqlalchemy import NullPool, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from harness import Harness, Job

url = make_url(os.environ["DATABASE_URL"]).set(drivername=f"postgresql+{os.environ['DRIVER']}")
engine = create_async_engine(url)
SessionLocal = async_sessionmaker(engine)
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="shop", task_time_limit=300)
harness = Harness(app, sessions=SessionLocal, track=["*"])
CREDIT = text("UPDATE accounts SET balance = balance + :cents WHERE id = :account RETURNING id")


@harness.job
async def charge(session: AsyncSession, job: Job, account: int, cents: int) -> None:
    if not job.state:
        await session.execute(CREDIT, {"account": account, "cents": cents - 100})
        await job.checkpoint("first")
    await session.execute(CREDIT, {"account": account, "cents": 100})
    await session.execute(text("SELECT 1"))


@harness.job
async def swallows(session: AsyncSession, account: int, cents: int) -> None:
    try:
        async with session.begin_nested():
            await session.execute(CREDIT, {"account": account, "cents": cents})
    except DBAPIError as error:
        if error.orig.sqlstate != "P0001":
            raise


@harness.job(atomic=False)
async def guarded(account: int, cents: int) -> None:
    async with SessionLocal.begin() as session:
        if await harness.once(session, "charge"):
            await session.execute(CREDIT, {"account": account, "cents": cents})


@app.task
def tracked(account, cents):
    async def credit():
        async with create_async_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
            await connection.execute(text("SELECT 1"))
            await connection.execute(CREDIT, {"account": account, "cents": cents})

    asyncio.run(credit())
