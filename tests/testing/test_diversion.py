"""Nothing that a test sends on another connection escapes `harness_jobs`."""

import asyncio

import pytest
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from harness import Incoming
from harness.db.urls import with_driver
from harness.testing import Completed

STORED = text("SELECT count(*) FROM core.inbox")


@pytest.fixture
def job(harness):
    @harness.job(name="double", shared=False)
    def double(number: int) -> int:
        return 2 * number

    return double


@pytest.fixture
def own_session(database):
    with Session(create_engine(with_driver(database), poolclass=NullPool)) as session:
        yield session


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("way", ["enqueue", "enqueue_many", "sending", "receive"])
def test_async_send_stays_in_the_test(harness, harness_jobs, job, database, elsewhere, driver, way):
    async def endpoint():
        engine = create_async_engine(make_url(database).set(drivername=f"postgresql+{driver}"), poolclass=NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(text("INSERT INTO ledger (note) VALUES ('order')"))
            if way == "enqueue":
                await harness.enqueue(session, job, 21)
            elif way == "enqueue_many":
                await harness.enqueue_many(session, [job.s(21)])
            elif way == "receive":
                await harness.receive(session, job, Incoming(id="hook-1", arguments={"number": 21}))
            else:
                with harness.sending(session):
                    job.delay(21)

    asyncio.run(endpoint())
    assert elsewhere.scalar(STORED) == 0
    assert [sent.task for sent in harness_jobs.sent] == ["double"]
    assert [ran.outcome for ran in harness_jobs.drain()] == [Completed(42)]


def test_send_is_forgotten_when_its_transaction_rolls_back(harness, harness_jobs, job, own_session, elsewhere):
    harness.enqueue(own_session, job, 1)
    assert len(harness_jobs.sent) == 1
    own_session.rollback()
    harness.enqueue(own_session, job, 2, job_id="kept")
    with own_session.begin_nested() as savepoint:
        harness.enqueue(own_session, job, 3)
        savepoint.rollback()
    with own_session.begin_nested():
        harness.enqueue(own_session, job, 4)
    own_session.commit()
    assert [sent.args for sent in harness_jobs.sent] == [(2,), (4,)]
    assert elsewhere.scalar(STORED) == 0


def test_job_id_is_free_again_after_a_rollback(harness, harness_jobs, job, own_session):
    harness.enqueue(own_session, job, 1, job_id="order-1")
    own_session.rollback()
    assert harness.enqueue(own_session, job, 2, job_id="order-1").is_new


def test_plain_task_sent_on_another_connection_stays_in_the_test(harness, harness_jobs, own_session, elsewhere):
    with own_session.begin(), harness.sending(own_session):
        harness.app.send_task("mail", ["buyer"])
    assert [(sent.task, sent.args) for sent in harness_jobs.sent] == [("mail", ("buyer",))]
    assert elsewhere.scalar(STORED) == 0


def test_once_fence_stays_with_the_writes_of_its_own_connection(harness, harness_jobs, own_session, elsewhere):
    with own_session.begin():
        assert harness.once(own_session, "step", job_id="order-1")
    assert elsewhere.scalar(text("SELECT count(*) FROM core.once_fences")) == 1
