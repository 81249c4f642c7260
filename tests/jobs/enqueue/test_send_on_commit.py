"""Tasks that a handler sends follow its transaction."""

import asyncio
from contextlib import suppress

import pytest
from celery import Celery
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, Job
from harness.relay.wake_up import WakeUp
from harness.testing import Jobs
from harness.testing.sent import captured
from tests.rigs.workers import on_one_broker, until


@pytest.fixture
def harness(request, database):
    url = make_url(database).set(drivername=f"postgresql+{request.param}")
    if request.param == "own":
        settings = {"database_url": database, "send_on_commit": True}
    elif request.param == "asyncpg":
        settings = {"sessions": async_sessionmaker(create_async_engine(url, poolclass=NullPool))}
    else:
        settings = {"sessions": sessionmaker(create_engine(url, poolclass=NullPool))}
    made = Harness(Celery("tests", broker="memory://", set_as_current=False), **settings)
    yield made
    made.close()


def run(harness, state, handler, **options):
    """Run a job that fails and one that succeeds. Return the tasks in the inbox, and those published directly."""
    job, published = harness.job(handler, shared=False, **options), []
    with captured(harness.app, published.append):
        assert isinstance(job.apply([True]).result, LookupError)
        job.apply([False], throw=True)
    return [row.task for row in state.sql("SELECT task FROM core.inbox ORDER BY id")], [each.task for each in published]


@pytest.mark.parametrize("harness", ["own", "psycopg2", "psycopg"], indirect=True)
def test_only_committed_messages_are_sent(harness, state, monkeypatch):
    monkeypatch.setattr("harness.transaction.notify._last_sent", {})
    send, relay = harness.app.send_task, WakeUp(harness.database, "core", "tests")

    def handler(session: Session, job: Job, fail: bool):
        send("kept")
        with suppress(KeyError), session.begin_nested():
            send("savepoint")
            raise KeyError
        with harness.send_immediately():
            send("immediate")
        if fail:
            raise LookupError
        job.commit()
        send("after")

    assert relay.listen()
    assert run(harness, state, handler) == (["kept"], ["immediate", "immediate", "after"])
    assert relay.wait(30)
    relay.close()


@pytest.mark.parametrize("harness", ["asyncpg"], indirect=True)
def test_async_job_sends_on_commit(harness, state):
    async def handler(session: AsyncSession, fail: bool):
        await asyncio.to_thread(harness.app.send_task, "kept")
        with suppress(KeyError):
            async with session.begin_nested():
                harness.app.send_task("savepoint")
                raise KeyError
        with harness.sending(session):
            harness.app.send_task("last")
        if fail:
            raise LookupError

    assert run(harness, state, handler) == (["kept", "last"], [])


@pytest.mark.parametrize("harness", ["psycopg2"], indirect=True)
def test_job_option_overrides_the_setting(harness, state):
    def handler(fail: bool):
        harness.app.send_task("immediate")
        with harness.settings.sessions() as reader, harness.sending():
            reader.execute(text("SELECT 1"))
            harness.app.send_task("kept")
        if fail:
            raise LookupError

    assert run(harness, state, handler, send_on_commit=False) == (["kept"], ["immediate"] * 2)


@pytest.mark.parametrize("harness", ["psycopg2", "psycopg"], indirect=True)
def test_jobs_helper_shares_its_transaction_with_the_apps_sessions(harness, state):
    sessions, count = harness.settings.sessions, text("SELECT count(*) FROM ledger")
    harness.app.conf.task_send_sent_event = True

    @harness.job(shared=False)
    def copy(session: Session):
        session.execute(text("INSERT INTO ledger (note) SELECT note FROM ledger"))
        harness.app.send_task("plain")

    with sessions.kw["bind"].connect() as connection, Jobs(harness, connection) as jobs:
        with sessions.begin() as session:
            session.execute(text("INSERT INTO ledger (note) VALUES ('a')"))
        copy.delay()
        with sessions() as reader:
            assert reader.scalar(count) == 1
            jobs.drain()
        with sessions() as reader:
            assert reader.scalar(count) == 2
        assert [sent.task for sent in jobs.sent] == [copy.name, "plain"]
    assert state.sql("SELECT FROM ledger") == []


@on_one_broker
def test_worker_sends_each_message_once(sender, start_worker, state):
    for _ in range(40):
        sender.send_task("dual")
    worker = start_worker(options=["-I", "tests.jobs.enqueue.jobs"], worker_prefetch_multiplier=16)
    until(lambda: len(state.sql("SELECT FROM ledger")) >= 120 and not state.sql("SELECT FROM core.inbox"), 90)
    assert state.sql("SELECT count(*), count(DISTINCT job_id) FROM ledger") == [(120, 120)]
    assert state.sql("SELECT last_value >= 80 FROM core.inbox_id_seq") == [(True,)]
    assert "DualWrite" not in worker.log.read_text()
