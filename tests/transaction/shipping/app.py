"""The specification's jobs as async ones, and the forms that the manual teaches. It imports nothing of the tests."""

import asyncio
import os
import signal
import threading
from contextlib import contextmanager
from functools import cache

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from redis.asyncio import Redis
from sqlalchemy import event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import Harness, InvalidPayload, Job, Permanent

engine = create_async_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+asyncpg"))
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", harness_relay_poll=0.25, harness_prune_every=1, harness_replay_every=1)
harness = Harness(app, sessions=engine)
current = threading.local()


async def write(session, job, note=None):
    await session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)"), {"id": job.id, "note": note})


def is_open(session, arguments):
    return session.scalar(text("SELECT EXISTS (SELECT FROM ledger WHERE note = :account)"), arguments)


@harness.job(name="credit")
async def credit(session: AsyncSession, job: Job, points: int):
    await write(session, job)


@harness.job(name="fails")
async def fails(session: AsyncSession, job: Job):
    await write(session, job)
    raise ConnectionError("the bank is down")


async def pay(session: AsyncSession, job: Job, account: str):
    await write(session, job)
    if not await is_open(session, {"account": account}):
        raise Permanent("the account is not open")


harness.job(name="pay")(pay)
harness.job(name="pay_when_open", can_replay=is_open)(pay)


@harness.job(name="awaits_tasks")
async def awaits_tasks(session: AsyncSession, job: Job):
    async with asyncio.TaskGroup() as group:
        group.create_task(write(session, job, "task"))
    await write(session, job, "handler")


@harness.job(name="opens_client")
async def opens_client(session: AsyncSession, job: Job):
    async with Redis.from_url(os.environ["BROKER_URL"], decode_responses=True) as client:
        await write(session, job, await client.echo("reply"))


@cache
def get_client():
    return Redis.from_url(os.environ["BROKER_URL"], decode_responses=True)


@harness.job(name="shares_client")
async def shares_client(session: AsyncSession, job: Job):
    await write(session, job, await get_client().echo("reply"))


async def exceed_limit(session, job):
    """Wait for the signal with which the pool delivers a soft time limit."""
    try:
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
        await asyncio.Event().wait()
    finally:
        await write(session, job, "cleaned up")


@harness.job(name="catches_limit")
async def catches_limit(session: AsyncSession, job: Job):
    try:
        await exceed_limit(session, job)
    except SoftTimeLimitExceeded:
        await write(session, job, "caught")


@harness.job(name="reraises_limit")
async def reraises_limit(session: AsyncSession, job: Job):
    try:
        await exceed_limit(session, job)
    except SoftTimeLimitExceeded:
        raise
    except Exception:
        return


@harness.job(name="reraises_cancellation")
async def reraises_cancellation(session: AsyncSession, job: Job):
    await write(session, job, "debit")
    try:
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        raise
    except Exception:
        return


@harness.job(name="raises_invalid_payload")
async def raises_invalid_payload():
    raise InvalidPayload("of another job")


@harness.job(name="holds_connection", atomic=False)
async def holds_connection(job: Job):
    async with engine.connect() as connection:
        await connection.execute(text("SET app.tenant = acme"))
        await connection.commit()
        await write(connection, job, await connection.scalar(text("SHOW app.tenant")))
        await connection.commit()


@harness.job(name="announce")
async def announce(session: AsyncSession, job: Job, tenant: str | None):
    await write(session, job, tenant)


@harness.job(name="switches_tenants", defer_commits=True)
async def switches_tenants(job: Job):
    for current.tenant in "abc":
        async with AsyncSession(engine) as session:
            event.listen(session.sync_session, "after_commit", lambda _: announce.delay(current.tenant))
            await write(session, job)
            await session.commit()


class Receipt:
    def __init__(self):
        self.tenant = current.tenant


class AsPublic:
    def __enter__(self):
        self.tenant = current.tenant
        current.tenant = "public"

    def __exit__(self, *_):
        current.tenant = self.tenant


def set_tenant(tenant):
    current.tenant = tenant


@contextmanager
def as_public():
    before = current.tenant
    set_tenant("public")
    yield
    set_tenant(before)


class Directory:
    def find_tenant(self):
        before = current.tenant
        current.tenant = "public"
        try:
            return before
        finally:
            current.tenant = before

    def find_or_default(self):
        if getattr(current, "tenant", None) is None:
            current.tenant = "public"
        return current.tenant

    def visit(self, tenant):
        current.tenant = tenant
        announce.delay(current.tenant)
        current.tenant = None

    def drain(self):
        pending, current.pending = current.pending, []
        for tenant in pending:
            announce.delay(tenant)


directory = Directory()


def announce_in_class(_):
    with AsPublic():
        pass
    announce.delay(current.tenant)


def announce_in_generator(_):
    with as_public():
        pass
    announce.delay(current.tenant)


CALLBACKS = {
    "another object's attribute": lambda _: announce.delay(Receipt().tenant),
    "context manager": announce_in_class,
    "generator": announce_in_generator,
    "finally": lambda _: announce.delay(directory.find_tenant()),
    "default": lambda _: announce.delay(directory.find_or_default()),
}


@harness.job(name="borrows_tenants", defer_commits=True)
async def borrows_tenants(job: Job, how: str):
    for current.tenant in "abc":
        async with AsyncSession(engine) as session:
            event.listen(session.sync_session, "after_commit", CALLBACKS[how])
            await write(session, job)
            await session.commit()


@harness.job(name="drains_buffer", defer_commits=True)
async def drains_buffer(job: Job):
    current.pending = []
    for tenant in "abc":
        async with AsyncSession(engine) as session:
            event.listen(session.sync_session, "after_commit", lambda _: directory.drain())
            await write(session, job)
            current.pending.append(tenant)
            await session.commit()
    del current.pending


@harness.job(name="passes_tenants", defer_commits=True)
async def passes_tenants(job: Job):
    for current.tenant in "abc":
        async with AsyncSession(engine) as session:
            event.listen(session.sync_session, "after_commit", lambda _, name=current.tenant: directory.visit(name))
            await write(session, job)
            await session.commit()


class Meter:
    def flush(self):
        announce.delay(str(current.usage))
        current.usage = 0


meter = Meter()


def flush_usage(_):
    announce.delay(str(current.usage))
    current.usage = 0


@harness.job(name="flushes_usage", defer_commits=True)
async def flushes_usage(job: Job, is_direct: bool):
    callback = flush_usage if is_direct else lambda _: meter.flush()
    current.usage = 0
    for _ in range(3):
        async with AsyncSession(engine) as session:
            event.listen(session.sync_session, "after_commit", callback)
            await write(session, job)
            current.usage += 10
            await session.commit()
