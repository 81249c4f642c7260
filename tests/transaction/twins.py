"""The jobs of the twin suite. Each is registered as `NAME`, and with `atomic=False` as `NAME-own`.

The adapter decides whether they are `def` or `async def` functions.
"""

import asyncio
import contextlib
import functools
import os
import threading
import time

import redis.asyncio
from celery import current_task
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from harness import Batch, Incoming, Job, Limit, OutcomeUnknown, Permanent, RetryLater
from tests.transaction.backends import (
    KIND,
    URL,
    AlchemyDb,
    SessionLocal,
    SessionType,
    another,
    app,
    harness,
    outside,
    quickly,
    settle,
)

IS_ASYNC = KIND == "async"
POOL = os.environ["POOL"]
SECOND_ENGINE = (create_async_engine if IS_ASYNC else create_engine)(URL)
ENGINE = SessionLocal.kw["bind"] if IS_ASYNC else None
_local = threading.local()

app.conf.harness_on_begin = lambda session, tenant: session.execute(
    text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant or ""}
)


def trace(job_id, event):
    """Record an event, whatever becomes of the attempt."""
    outside("INSERT INTO events (job_id, event) VALUES (%s, %s) RETURNING 1", job_id, str(event))


def describe_request():
    request = current_task.request
    return f"request {request.id and request.id.partition('@')[0]} {request.retries}"


def finish(coroutine):
    """Run a scenario in a `def` job, where it never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value


def twin(*, wrap=lambda function: function, own=True, **options):
    """Register `async def name(db, job)`."""

    def register(function):
        async def in_session(session, job):
            trace(job.id, f"attempt {job.attempt}")
            return await function(AlchemyDb(session, job), job)

        async def in_own_session(job):
            session = SessionLocal()
            try:
                result = await in_session(session, job)
                await settle(session.commit())
                return result
            finally:
                await settle(session.close())

        def atomic(session: SessionType, job: Job, number: int = 0):
            return finish(in_session(session, job))

        def non_atomic(job: Job, number: int = 0):
            return finish(in_own_session(job))

        async def atomic_async(session: SessionType, job: Job, number: int = 0):
            return await in_session(session, job)

        async def non_atomic_async(job: Job, number: int = 0):
            return await in_own_session(job)

        name = function.__name__
        if POOL == "gevent":  # which runs no atomic job
            return own and harness.job(name=f"{name}-own", atomic=False, **options)(wrap(non_atomic_async))
        if own:
            harness.job(name=f"{name}-own", atomic=False, **options)(wrap(non_atomic_async if IS_ASYNC else non_atomic))
        return harness.job(name=name, **options)(wrap(atomic_async if IS_ASYNC else atomic))

    return register


async def sleep(seconds):
    await asyncio.sleep(seconds) if IS_ASYNC else time.sleep(seconds)


@twin()
async def writes(db, job):
    await db.add("a")
    await db.sql("SELECT pg_sleep(0.01)")
    return 7


@twin()
async def child(db, job):
    await db.add(f"child of {(current_task.request.parent_id or '').partition('@')[0]}")


# Celery's request


def traces_request(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        trace(current_task and current_task.request.id, f"decorator {describe_request()}")
        return function(*args, **kwargs)

    return wrapper


@twin(wrap=traces_request)
async def sees_request(db, job):
    trace(job.id, f"handler {describe_request()}")
    db.listen("before_flush", lambda *_: trace(job.id, f"listener {describe_request()}"))
    db.on_commit(lambda: trace(job.id, f"callback {describe_request()}"))
    await db.add("a")


# Failures


@twin(autoretry_for=(KeyError,), max_retries=2, default_retry_delay=0)
async def autoretries(db, job):
    trace(job.id, describe_request())
    raise KeyError


@twin(max_retries=1)
async def calls_retry(db, job):
    await db.add(job.attempt)
    if job.attempt == 1:
        current_task.retry(countdown=0)


@twin(policy=quickly(2))
async def fails_in_sql(db, job):
    await db.add(job.attempt)
    await db.sql(f"SELECT 1 / {job.attempt - 1}")


@twin(policy=quickly(2))
async def waits(db, job):
    if job.attempt == 1:
        raise RetryLater(0)


@twin()
async def gives_up(db, job):
    await db.add("a")
    raise Permanent("no")


@twin(policy=quickly(3), permanent=lambda error: str(error) == "2")
async def matches_predicate(db, job):
    raise ValueError(job.attempt)


@twin(policy=quickly(3), retry=ConnectionError)
async def retries_only_some(db, job):
    raise ConnectionError if job.attempt == 1 else ValueError


@twin(policy=quickly(2))
async def loses_connection(db, job):
    if outside("SELECT count(*) FROM events WHERE job_id = %s", job.id) == 1:
        await db.sql("SELECT pg_terminate_backend(pg_backend_pid())")
    await db.add("a")


# Time limits, which only the prefork pool enforces


@twin(soft_time_limit=3, time_limit=60)
async def catches_soft_limit(db, job):
    try:
        await sleep(50)
    except SoftTimeLimitExceeded:
        await db.add("caught")


@twin(soft_time_limit=3, time_limit=60, policy=quickly(1))
async def exceeds_soft_limit(db, job):
    await db.add("a")
    await sleep(50)


@twin(soft_time_limit=3, time_limit=60)
async def catches_soft_limit_in_query(db, job):
    try:
        await db.sql("SELECT pg_sleep(50)" if IS_ASYNC else "SELECT pg_sleep(4)")  # psycopg2 cannot be interrupted
    except SoftTimeLimitExceeded:
        await settle(db.session.rollback())
        await db.add("caught")


@twin(soft_time_limit=3, time_limit=60)
async def soft_limit_ends_its_children(db, job):
    async def wait():
        try:
            await sleep(50)
        finally:
            trace(job.id, "child ended")

    with contextlib.suppress(SoftTimeLimitExceeded):
        if not IS_ASYNC:
            await wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(wait())
    trace(job.id, "block ended")


if POOL == "prefork":

    @twin(effects="external", time_limit=60, unknown=TimeoutError)
    async def times_out_at_provider(db, job):
        raise TimeoutError

    @twin(effects="external", time_limit=60)
    async def does_not_know(db, job):
        raise OutcomeUnknown


# The job's own methods


@twin(policy=quickly(2))
async def resumes(db, job):
    trace(job.id, f"state {job.state}")
    if job.state is None:
        pending = job.checkpoint("half")
        await pending if IS_ASYNC else None
        raise ConnectionError
    await db.add("a")


@twin()
async def commits_early(db, job):
    await db.add("a")
    await settle(job.commit())
    raise KeyError


@twin(status=True)
async def reports_progress(db, job):
    await job.progress(1, 2)
    trace(job.id, f"progress {harness.status(job.id).progress.done}")


@twin()
async def writes_outside(db, job):
    with job.outside_transaction():
        other = another(job)
        await other.add("kept")
        await other.commit()
        await settle(other.session.close())
    raise Permanent("no")


@twin()
async def uses_savepoint(db, job):
    await db.add("a")
    with contextlib.suppress(KeyError):
        async with db.savepoint():
            await db.add("b")
            raise KeyError


@twin()
async def times_out_in_query(db, job):
    with contextlib.suppress(TimeoutError, DBAPIError):
        if not IS_ASYNC:
            await db.sql("SELECT pg_sleep(50) WHERE pg_cancel_backend(pg_backend_pid())")
        await db.sql("SELECT 1")
        async with asyncio.timeout(1):
            await db.sql("SELECT pg_sleep(50)")
    await settle(db.session.rollback())
    await db.add("a")


@twin()
async def recovers_from_failed_read(db, job):
    with contextlib.suppress(DBAPIError):
        await db.sql("SELECT length('') / 0")
    await settle(db.session.rollback())
    await db.add("a")


@twin(own=False)
async def abandons_a_block(db, job):
    debited = asyncio.Event()

    async def transfer():
        async with db.savepoint():
            await db.sql(f"INSERT INTO ledger (job_id, note) VALUES ('{job.id}', 'debit')")
            debited.set()
            await sleep(50) if IS_ASYNC else await call_bank()

    async def call_bank():
        await debited.wait()
        raise ConnectionError

    tasks = [asyncio.create_task(each()) for each in (transfer, call_bank) if IS_ASYNC]
    with contextlib.suppress(ConnectionError):
        await (asyncio.gather(*tasks) if IS_ASYNC else transfer())
    for task in tasks:
        task.cancel()


@twin(own=False)
async def selects_tenant(db, job):
    await db.add(await db.sql("SHOW app.tenant"))


# Sending


@twin()
async def enqueues(db, job):
    await settle(harness.enqueue(db.session, child, job_id=f"{job.id}/1"))
    await settle(harness.enqueue_many(db.session, [child.s().set(task_id=f"{job.id}/2")]))
    await settle(harness.receive(db.session, child, Incoming(id=f"{job.id}/3", arguments={})))
    with harness.sending(db.session):
        child.apply_async(task_id=f"{job.id}/4")


@twin()
async def enqueues_and_fails(db, job):
    await settle(harness.enqueue(db.session, child, job_id=f"{job.id}/1"))
    raise Permanent("no")


@twin()
async def delays(db, job):
    child.apply_async(task_id=f"{job.id}/1")


@twin(policy=quickly(2))
async def steps_once(db, job):
    with job.outside_transaction():
        other = another(job)
        if await settle(harness.once(other.session, "step")):
            await other.add("step")
        await other.commit()
        await settle(other.session.close())
    if job.attempt == 1:
        raise ConnectionError


# Options


@twin(lock="account")
async def locks(db, job):
    await db.add("a")


@twin(unique="{number}")
async def is_unique(db, job):
    await db.add("a")


@twin(limits=Limit("provider", concurrency=1))
async def is_limited(db, job):
    await db.add("a")


@twin(together=10, own=False)
async def shares(db, job):
    await db.add("a")


def take_batch(session: SessionType, numbers: Batch[int]):
    finish(AlchemyDb(session, numbers.jobs[0]).add(sum(numbers)))


async def take_batch_async(session: SessionType, numbers: Batch[int]):
    await AlchemyDb(session, numbers.jobs[0]).add(sum(numbers))


if POOL != "gevent":
    harness.job(name="takes_batch")(take_batch_async if IS_ASYNC else take_batch)


# Clients that belong to an event loop


@twin(policy=quickly(1))
async def shares_clients(db, job):
    if not hasattr(_local, "redis"):
        _local.redis = (redis.asyncio if IS_ASYNC else redis).from_url(os.environ["BROKER_URL"])
    await settle(_local.redis.ping())
    connection = await settle(SECOND_ENGINE.connect())
    await db.add(await settle(connection.scalar(text("SELECT 'second'"))))
    await settle(connection.close())


@app.task(name="plain", bind=True)
def plain(self):
    """Use the jobs' engine as a task that has not been promoted does."""

    async def query():
        session = SessionLocal()
        await AlchemyDb(session, None).sql("SELECT 1")
        await settle(session.close())

    async def query_and_dispose():
        await query()
        await ENGINE.dispose()

    try:
        asyncio.run(query_and_dispose()) if IS_ASYNC else finish(query())
    except Exception as error:
        trace(self.request.id, repr(error))
    else:
        trace(self.request.id, "ok")
