"""An `async def` job on an asyncio engine leaves nothing running, and its misuse has a clear error."""

import asyncio
import signal
from contextlib import closing

import pytest
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import NullPool, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from harness import Harness, Job, UsageError
from harness.db.pooling import event_loop


@pytest.fixture(params=["asyncpg", "psycopg"])
def harness(request, database, monkeypatch):
    monkeypatch.setattr(event_loop, "_loops", loops := {})
    engine = create_async_engine(make_url(database).set(drivername=f"postgresql+{request.param}"), poolclass=NullPool)
    with closing(Harness(Celery(broker="memory://", set_as_current=False), sessions=engine)) as made:
        yield made
    for loop in (each.loop for each in loops.values()):
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


def test_apply_is_rejected_inside_an_event_loop(harness):
    @harness.job(shared=False)
    async def run(): ...

    async def endpoint():
        run.apply(throw=True)

    with closing(asyncio.new_event_loop()) as loop, pytest.raises(UsageError, match="inside an event loop"):
        loop.run_until_complete(endpoint())


def test_synchronous_session_parameter_is_rejected(harness):
    @harness.job(shared=False)
    async def run(session: Session): ...

    with pytest.raises(UsageError, match="must take an AsyncSession"):
        run.apply(throw=True)


def test_background_task_is_cancelled_when_the_job_ends(harness):
    tasks = []

    @harness.job(shared=False)
    async def run():
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    with pytest.raises(UsageError, match="had to be cancelled"):
        run.apply(throw=True)
    assert tasks[0].cancelled()


def test_soft_time_limit_interrupts_blocking_code(harness):
    def time_out(number, frame):
        raise SoftTimeLimitExceeded

    @harness.job(shared=False)
    async def run():
        try:
            signal.raise_signal(signal.SIGUSR1)
        except SoftTimeLimitExceeded:
            return "caught"

    previous = signal.signal(signal.SIGUSR1, time_out)
    try:
        assert run.apply(throw=True).result == "caught"
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_on_begin_gets_a_synchronous_session_in_each_transaction(harness):
    harness.app.conf.harness_on_begin = lambda session, tenant: session.execute(text("SET LOCAL app.tenant = 'acme'"))

    @harness.job(shared=False)
    async def run(session: AsyncSession, job: Job):
        before = await session.scalar(text("SHOW app.tenant"))
        await job.checkpoint(1)
        return [before, await session.scalar(text("SHOW app.tenant"))]

    assert run.apply(throw=True).result == ["acme", "acme"]
