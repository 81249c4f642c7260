"""The jobs of the conformance suite."""

import asyncio
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock, patch

from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import create_engine, event, orm, text

from harness import Permanent
from harness.transaction.transaction import current_transaction
from tests.transaction import backends, enforced  # noqa: F401
from tests.transaction.backends import (
    KIND,
    URL,
    AlchemyDb,
    Entry,
    SessionLocal,
    another,
    outside,
    quickly,
    scenario,
    settle,
)

app = backends.app


def note_visible(job):
    sql = "INSERT INTO ledger (job_id, note) SELECT %s, 'saw ' || count(*) FROM ledger WHERE job_id = %s RETURNING 1"
    outside(sql, job.id, job.id)


@scenario()
async def writes(db, job):
    await db.add("a")


@scenario(together=10)
async def shares(db, job):
    await db.add(await db.sql("SELECT txid_current()"))


@scenario(effects="external", time_limit=60)
async def external(db, job):
    await db.add("a")


@scenario(policy=quickly(2))
async def retries(db, job):
    await db.add(job.attempt)
    await db.sql(f"SELECT 1 / {job.attempt - 1}")


@scenario()
async def loses_connection(db, job):
    await db.add(job.attempt)
    if job.deliveries == 1:
        outside("SELECT pg_terminate_backend(%s, 5000)", await db.sql("SELECT pg_backend_pid()"))


@scenario(policy=quickly(1))
async def swallows(db, job):
    await db.add("a")
    with suppress(Exception):
        await db.sql("SELECT 1 / 0")


@scenario(policy=quickly(1))
async def listener_swallows(db, job):
    def audit(session):
        session.flush()
        with suppress(Exception):
            session.execute(text("SELECT 1 / 0"))

    await db.add("a")
    db.listen("before_commit", audit)


@scenario(policy=quickly(1))
async def fails_at_commit(db, job):
    await db.add("a")
    await db.sql("INSERT INTO deferred VALUES (1), (1)")
    db.on_commit(lambda: note_visible(job))


@scenario()
async def uses_savepoint(db, job):
    await db.add("a")
    with suppress(Exception):
        async with db.savepoint():
            await db.add("b")
            await db.sql("SELECT 1 / 0")
    await db.add("c")


@scenario()
async def commits(db, job):
    await db.add("a")
    await db.commit()


@scenario()
async def sends_commit(db, job):
    await db.add("a")
    await db.sql("COMMIT")


@scenario(defer_commits=True, policy=quickly(2))
async def defers_commits(db, job):
    db.on_commit(lambda: note_visible(job))
    for note in "ab":
        await db.add(f"{note}{job.attempt}")
        await db.commit()
    assert job.attempt == 2


@scenario(defer_commits=True)
async def sets_local(db, job):
    show = "SELECT current_setting('statement_timeout')"
    async with db.savepoint():
        await db.sql("SET LOCAL statement_timeout = '77s'")
        await db.add(await db.sql(show))
    await db.commit()
    await db.add(await db.sql(show))


@scenario()
async def callback_raises(db, job):
    await db.add("a")
    db.on_commit(lambda: (note_visible(job), {}["callback failed"]))


@scenario()
async def commits_early(db, job):
    await db.add("a")
    await settle(job.commit())
    note_visible(job)
    assert await db.sql("SELECT 1") == 1
    await db.add("b")


@scenario(policy=quickly(2))
async def checkpoints(db, job):
    for part in range(job.state or 0, 4):
        await db.add(part)
        assert part != 1 or job.attempt > 1
        if part == 3 and job.replay_of is None:
            raise Permanent("needs a replay")
        await settle(job.checkpoint(part + 1))


@scenario()
async def checkpoints_in_savepoint(db, job):
    async with db.savepoint():
        await db.add("a")
        await settle(job.checkpoint(1))


@scenario(policy=quickly(1))
async def writes_after_failed_checkpoint(db, job):
    await db.sql("INSERT INTO deferred VALUES (1), (1)")
    try:
        await settle(job.checkpoint(1))
    finally:
        await db.add("unfenced")


@scenario(policy=quickly(1))
async def times_out_in_checkpoint(db, job):
    await db.add("a")
    try:
        with patch("harness.delivery.attempt.take_ownership", side_effect=SoftTimeLimitExceeded):
            await settle(job.checkpoint(1))
    except SoftTimeLimitExceeded:
        await db.add("unfenced")


@scenario(policy=quickly(1))
async def times_out_in_callback(db, job):
    current_transaction().callbacks.queue.append(Mock(side_effect=SoftTimeLimitExceeded))
    await db.add("a")
    try:
        await settle(job.checkpoint(1))
    except SoftTimeLimitExceeded:
        await db.add("caught")


@scenario(together=10)
async def shares_and_commits(db, job):
    await db.add("a")
    alias = job  # hides the call from the check at definition time, as a helper function does
    await settle(alias.commit())


@scenario(policy=quickly(20))
async def imports(db, job):
    chance = random.Random(f"{job.attempt} {job.state}")
    for start in range(job.state or 0, 10_000, 250):
        rows = f"SELECT '{job.id}', n FROM generate_series({start}, {start + 249}) n"
        await db.sql(f"INSERT INTO ledger (job_id, note) {rows}")
        if job.attempt < 3 and (chance.random() < 0.1 or start > 9000):
            os.kill(os.getpid(), signal.SIGKILL)
        await settle(job.checkpoint(start + 250))


def add_committing_listener():
    """Serve as a `lock=` function, because that is called just before the job's transaction begins."""
    event.listen(orm.Session, "after_begin", lambda *arguments: arguments[-1].connection.commit(), once=True)
    return "listener"


@scenario(lock=add_committing_listener)
async def fails_after_listener(db, job):
    await db.add("a")
    await db.sql("SELECT 1")
    raise Permanent("the handler failed")


@scenario(lock="counter:{key}", policy=quickly(1))
async def increments(db, job):
    await db.sql(f"UPDATE counter SET n = {await db.sql('SELECT n FROM counter, pg_sleep(0.002)') + 1}")


@scenario()
async def unlocks(db, job):
    await db.sql("SELECT pg_advisory_lock(7)")
    await db.add("a")
    await db.sql("SELECT pg_advisory_unlock(7)")


@scenario(time_limit=100)
async def shows_idle_timeout(db, job):
    await db.add(await db.sql("SHOW idle_in_transaction_session_timeout"))


@scenario(soft_time_limit=1, time_limit=60)
async def catches_time_limit(db, job):
    try:
        await settle((asyncio if KIND == "async" else time).sleep(50))
    except SoftTimeLimitExceeded:
        await db.add("caught")


@scenario(soft_time_limit=1, time_limit=60, policy=quickly(1))
async def times_out_in_query(db, job):
    await db.add("a")
    await db.sql("SELECT pg_sleep(20)")


@scenario(on_failure=lambda self, exc, job_id, *_: record_failure(job_id))
async def fails_with_hook(db, job):
    await db.add("failed")
    raise Permanent("no")


def record_failure(job_id):
    if KIND == "django":
        backends.Row.objects.create(job_id=job_id, note="hook")
        return
    with backends.context(), SessionLocal() as session:
        session.add(Entry(job_id=job_id, note="hook"))
        session.commit()


@scenario(policy=quickly(2))
async def applies(db, job):
    await db.add("a")
    writes.apply(task_id=f"{job.id}-inner", throw=True)
    assert job.attempt == 2


@scenario()
async def starts_thread(db, job):
    with ThreadPoolExecutor() as threads:
        threads.submit(record_failure, job.id).result()


@scenario(defer_commits=True, policy=quickly(1))
async def sets_role(db, job):
    async with db.savepoint():
        await db.sql("SET LOCAL ROLE pg_monitor")
    await db.commit()
    await settle(job.checkpoint(1))


# The application's own sessions


@scenario(defer_commits=True)
async def helper_commits(db, job):
    reader, helper, discarded = another(job), another(job), another(job)
    await reader.sql("SELECT 1")
    await helper.add("kept")
    await helper.commit()
    await settle(reader.session.close())
    await discarded.add("discarded")
    with suppress(Exception):
        await discarded.sql("SELECT 1 / 0")
    await settle(discarded.session.rollback())


@scenario(defer_commits=True)
async def interleaves(db, job):
    first, helper = another(job), another(job)
    await first.add("a")
    await first.sql("SELECT 1")
    await helper.add("b")
    await helper.commit()
    await settle(first.session.close())


@scenario()
async def closes_unflushed(db, job):
    helper = another(job)
    await helper.add("a")
    await settle(helper.session.close())


@scenario(policy=quickly(2))
async def uses_own_session(db, job):
    helper = AlchemyDb(backends.flask_db.session, job) if KIND == "flask" else another(job)
    await helper.add(f"flushed{job.attempt}")
    await helper.sql("SELECT 1")
    await helper.add("pending")
    assert job.attempt == 2


@scenario()
async def escapes(db, job):
    with orm.Session(create_engine(URL.set(drivername="postgresql+psycopg2"))) as session:
        with job.outside_transaction():
            session.add(Entry(job_id=job.id, note="intended"))
            session.commit()
        session.add(Entry(job_id=job.id, note="escaped"))
        session.commit()


@scenario()
async def half_converted(db, job):
    orm.Session(create_engine(URL.set(drivername="postgresql+psycopg2"))).add(Entry(job_id=job.id, note="a"))


Second = orm.scoped_session(orm.sessionmaker(create_engine(URL.set(drivername="postgresql+psycopg2"))))


@scenario()
async def opens_second_session(db, job):
    if not Second().in_transaction():
        Second.begin()


@scenario()
async def adds_to_second_session(db, job):
    Second.add(Entry(job_id=job.id, note="a"))


if KIND == "factory":

    @event.listens_for(backends.get_factory(), "do_orm_execute")
    def hide_deleted(state):
        if state.is_select:
            state.statement = state.statement.options(orm.with_loader_criteria(Entry, Entry.note != "deleted"))

    @scenario()
    async def soft_deletes(db, job):
        await db.add("deleted")
        await db.add(db.session.query(Entry).filter_by(job_id=job.id).count())


if KIND == "async":

    @scenario(defer_commits=True)
    async def gathers(db, job):
        async def write():
            async with SessionLocal.begin() as session:
                await AlchemyDb(session, job).add("a")

        await asyncio.gather(write(), write(), write())

    @scenario()
    async def forgets_await(db, job):
        await db.add("a")
        job.checkpoint(1).close()


if KIND == "django":
    from django.db import IntegrityError, close_old_connections, connection, transaction

    Row = backends.Row

    @scenario()
    async def swallows_integrity_error(db, job):
        row = Row.objects.create(job_id=job.id, note="a")
        with suppress(IntegrityError):
            Row.objects.create(id=row.id)

    @scenario()
    async def registers_callbacks(db, job):
        db.on_commit(lambda: Row.objects.create(job_id=job.id, note=backends.TENANT.get()))

    @scenario()
    async def registers_callback_after_commit(db, job):
        job.commit()
        db.on_commit(lambda: note_visible(job))

    @scenario()
    async def sets_rollback(db, job):
        await db.add("a")
        transaction.set_rollback(True)

    @scenario()
    async def closes_connections(db, job):
        await db.add("a")
        close_old_connections()
        await db.add("b")

    @scenario()
    async def reconnects(db, job):
        await db.add("a")
        connection.close()
        connection.connect()
        await db.add("b")

    @scenario()
    async def swallows_refused_reconnect(db, job):
        with suppress(Exception):
            connection.connect()
        await db.add("a")

    @scenario(policy=quickly(2))
    async def reconnects_if_broken(db, job):
        if not outside("SELECT is_called FROM broken"):
            outside("SELECT nextval('broken')")
            outside("SELECT pg_terminate_backend(%s, 30000)", await db.sql("SELECT pg_backend_pid()"))
        if not connection.is_usable():
            connection.close()
            connection.connect()
        await db.add("a")

    @scenario()
    async def reconnects_after_commit(db, job):
        await db.add("a")
        job.commit()
        connection.close()
        connection.connect()
        outside("INSERT INTO ledger (job_id, note) VALUES (%s, %s) RETURNING 1", job.id, await db.sql("SELECT 7"))

    @scenario()
    async def writes_other_alias(db, job):
        Row.objects.using("other").create(job_id=job.id, note="a")

    @scenario()
    async def reads_other_alias(db, job):
        await db.add("a")
        await db.add(Row.objects.using("other").count())

    @scenario()
    async def iterates(db, job):
        for note in "ab":
            await db.add(note)
        for row in Row.objects.filter(job_id=job.id).order_by("id").iterator(chunk_size=1):
            await db.add(row.note.upper())
            job.checkpoint(row.id)
