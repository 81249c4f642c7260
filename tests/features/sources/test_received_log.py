"""`harness_keep_received` retains received messages and their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from celery import Celery
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from harness import Harness, Incoming
from harness.features.sources.incoming import Received
from harness.ops.periodic.actions import run_prune
from tests.ops.cli.conftest import Shell
from tests.rigs.workers import State


def make(database: str, **settings: object) -> Harness:
    app = Celery("s", broker="memory://", set_as_current=False)
    made = Harness(app, service="billing", database_url=database, **settings)

    @made.job(name="take", shared=False)
    def take(session: Session, item: str) -> None: ...

    return made


@pytest.fixture
def harness(database: str) -> Iterator[Harness]:
    made = make(database, keep_received=30, keep_received_messages=True)
    yield made
    made.close()


@pytest.fixture
def state(database: str) -> Iterator[State]:
    made = State(database)
    yield made
    made.close()


def receive(harness: Harness, name: str, item: str = "tea") -> Received:
    with Session(harness.database.engine) as session, session.begin():
        return harness.receive(session, harness.app.tasks["take"], Incoming(id=name, arguments={"item": item}))


def test_received_messages_show_their_outcomes(harness: Harness, state: State, database: str) -> None:
    for name in ("a", "b", "a"):
        receive(harness, name)
    conflict = receive(harness, "a", "coffee").job_id
    state.sql("DELETE FROM core.inbox WHERE job_id = 'a'")
    state.sql("INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('a', 'billing/take', 'done')")

    def shown() -> dict[str, str]:
        rows = Shell(database).json("inbox", "received")
        return {row["job_id"]: row["state"] for row in rows}

    assert shown() == {"a": "done", "b": "waiting", conflict: "dead"}
    assert b"tea" in bytes(state.sql("SELECT body FROM core.received WHERE job_id = 'a'")[0].body)
    # The outcome survives pruning of the fence.
    state.sql("UPDATE core.processed_jobs SET processed_at = now() - interval '20 days' WHERE job_id = 'a'")
    run_prune(harness)
    assert (state.fence("a"), shown()) == (None, {"a": "done", "b": "waiting", conflict: "dead"})
    state.sql("UPDATE core.received SET received_at = now() - interval '31 days' WHERE job_id <> 'b'")
    run_prune(harness)
    assert [row.job_id for row in state.sql("SELECT job_id FROM core.received")] == ["b"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_async_connection_keeps_a_message(harness: Harness, state: State, database: str, driver: str) -> None:
    async def run() -> None:
        engine = create_async_engine(make_url(database).set(drivername=f"postgresql+{driver}"))
        async with engine.begin() as connection:
            await harness.receive(connection, harness.app.tasks["take"], Incoming(id="a", arguments={"item": "tea"}))
        await engine.dispose()

    asyncio.run(run())
    assert [row.job_id for row in state.sql("SELECT job_id FROM core.received")] == ["a"]


def test_off_by_default(state: State, database: str) -> None:
    usual = make(database)
    receive(usual, "a")
    assert state.sql("SELECT 1 FROM core.received") == []
    usual.close()
