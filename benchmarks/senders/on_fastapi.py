"""The shop on FastAPI, with a synchronous and an asynchronous endpoint. A dependency commits after each."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

from fastapi import Depends, FastAPI
from sqlalchemy import create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.senders.tasks import ship, url

#: As many as FastAPI has threads. More requests would deadlock: some hold a connection, and the others a thread.
AT_ONCE = 40

engine = create_engine(url.set(drivername="postgresql+psycopg2"), pool_size=AT_ONCE)
async_engine = create_async_engine(url.set(drivername="postgresql+asyncpg"), pool_size=AT_ONCE, pool_timeout=300)
room = asyncio.Semaphore(AT_ONCE)
web = FastAPI()


class Base(DeclarativeBase):
    """The shop's models."""


class Order(Base):
    """An order that has yet to ship."""

    __tablename__ = "orders"
    __table_args__ = ({"schema": "bench"},)
    id: Mapped[int] = mapped_column(primary_key=True)


async def take_turn() -> AsyncIterator[None]:
    async with room:
        yield


def get_session(_: Annotated[None, Depends(take_turn)]) -> Iterator[Session]:
    with Session(engine) as session, session.begin():
        yield session


async def get_async_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(async_engine) as session, session.begin():
        yield session


def authenticate(session: Annotated[Session, Depends(get_session)]) -> Session:
    session.execute(select(1))
    return session


async def authenticate_async(session: Annotated[AsyncSession, Depends(get_async_session)]) -> AsyncSession:
    await session.execute(select(1))
    return session


@web.post("/sync/{order_id}")
def place(order_id: int, work: float, session: Annotated[Session, Depends(authenticate)]) -> None:
    session.add(Order(id=order_id))
    if order_id % 2:
        session.flush()
    ship.delay(order_id)
    time.sleep(work)


@web.post("/async/{order_id}")
async def place_async(
    order_id: int, work: float, session: Annotated[AsyncSession, Depends(authenticate_async)]
) -> None:
    session.add(Order(id=order_id))
    if order_id % 2:
        await session.flush()
    ship.delay(order_id)
    await asyncio.sleep(work)
