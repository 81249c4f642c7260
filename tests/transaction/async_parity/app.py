"""Patterns of async code, each registered as `NAME-plain`, `NAME-atomic` and `NAME-own` (`atomic=False`).

A pattern sends its key to the other side: a server, or the ledger.
"""

import asyncio
import contextlib
import functools
import os
import pickle
import signal
import threading
import time

import aio_pika
import aiohttp
import httpx2
import nats
import psutil
import psycopg
import psycopg_pool
import redis.asyncio
import uvloop
from celery import Task, current_task, signals
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import text

from tests.transaction.backends import KIND, URL, Entry, SessionLocal, app, harness, quickly

DSN = URL.set(drivername="postgresql").render_as_string(hide_password=False)
HTTP = f"http://{os.environ['HTTP_PEER']}"
INSERT = "INSERT INTO ledger (job_id) VALUES (%s)"
clients = {}
background = set()


@functools.cache
def get_persistent_loop():
    return (uvloop if os.environ["LOOP"] == "uvloop" else asyncio).new_event_loop()


def on_persistent_loop(coroutine):
    return get_persistent_loop().run_until_complete(coroutine)


def on_new_loop(coroutine):
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # asyncio.run(), but the set loop stays set
        return runner.run(coroutine)


def pattern(run=on_new_loop, **options):
    def register(function):
        name = function.__name__

        @app.task(name=f"{name}-plain")
        def plain(key):
            run(function(key))

        harness.job(name=f"{name}-own", atomic=False, policy=quickly(1), **options)(function)
        harness.job(name=f"{name}-atomic", defer_commits=KIND == "async", policy=quickly(1), **options)(function)

    return register


@signals.task_postrun.connect
def record_end(task_id, state, **_):
    with redis.from_url(os.environ["BROKER_URL"]) as client:
        client.set(f"ended-{task_id}", str(state))


def send(key):
    httpx2.post(f"{HTTP}/{key}", verify=False, trust_env=False)


def spawn(coroutine):
    background.add(task := asyncio.create_task(coroutine))
    task.add_done_callback(background.discard)
    return task


async def share(name, create):
    """Return the running loop's client of this name."""
    key = name, asyncio.get_running_loop()
    if key not in clients:
        made = create()
        clients[key] = await made if asyncio.iscoroutine(made) else made
    return clients[key]


def connect_nats():
    return nats.connect(f"nats://{os.environ['NATS_PEER']}")


# Work that completes under asyncio.run()


@pattern()
async def ends_with_buffered_write(key):
    await (await connect_nats()).publish(key)


@pattern()
async def ends_with_thread(key):
    started = threading.Event()

    def work():
        started.set()
        send(key)

    spawn(asyncio.to_thread(work))
    asyncio.get_running_loop().call_soon(started.wait, 10)  # asyncio.run() withdraws a call that has not started


@pattern()
async def ends_with_executor_call(key):
    asyncio.get_running_loop().run_in_executor(None, send, key)


class Heartbeat:
    def __init__(self, key):
        self.task = asyncio.create_task(self.beat(key))

    async def beat(self, key):
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.to_thread(send, key)


@pattern()
async def leaves_heartbeat(key):
    Heartbeat(key)


async def deliver(key):
    await asyncio.sleep(0.01)
    if KIND != "async":
        await asyncio.to_thread(send, key)
        return
    async with SessionLocal.begin() as session:
        session.add(Entry(job_id=key, note=""))


def with_task_group(function):
    @functools.wraps(function)
    async def wrapper(key):
        async with asyncio.TaskGroup() as group:
            await function(key, group)

    return wrapper


def gathering(function):
    @functools.wraps(function)
    async def wrapper(key):
        await asyncio.gather(*await function(key))

    return wrapper


@pattern(on_persistent_loop)
@with_task_group
async def decorator_owns_task_group(key, group=None):
    group.create_task(deliver(key))


@pattern(on_persistent_loop)
@gathering
async def decorator_gathers(key):
    return [spawn(deliver(key))]


async def get_db():
    async with SessionLocal() as session:
        yield session


@pattern(on_persistent_loop)
async def returns_from_generator(key):
    async for session in get_db():
        session.add(Entry(job_id=key, note=""))
        await session.commit()
        return await session.scalar(text("SELECT 1"))
    return None


class EitherWay(Task):
    runs_coroutine = True

    def __call__(self, *args, **kwargs):
        if self.runs_coroutine:
            return self.run_async(*args, **kwargs)
        return super().__call__(*args, **kwargs)

    def run_async(self, *args, **kwargs):
        return on_new_loop(self.run(*args, **kwargs))


class PassingOn(EitherWay):
    runs_coroutine = False


@pattern(base=EitherWay)
async def base_class_runs_coroutine(key):
    send(key)


@pattern(base=PassingOn)
async def base_class_passes_on(key):
    send(key)


# Clients that work on a persistent loop


@pattern(on_persistent_loop)
async def shares_httpx(key):
    client = await share("httpx", lambda: httpx2.AsyncClient(verify=False, trust_env=False))
    await client.post(f"{HTTP}/{key}")


@pattern(on_persistent_loop)
async def shares_aiohttp(key):
    async with (await share("aiohttp", aiohttp.ClientSession)).post(f"{HTTP}/{key}"):
        pass


@pattern(on_persistent_loop)
async def shares_redis(key):
    await (await share("redis", lambda: redis.asyncio.from_url(os.environ["BROKER_URL"]))).incr(key)


@pattern(on_persistent_loop)
async def shares_nats(key):
    await (await share("nats", connect_nats)).publish(key)


@pattern(on_persistent_loop)
async def shares_psycopg_pool(key):
    pool = await share("pool", lambda: psycopg_pool.AsyncConnectionPool(DSN, min_size=1, open=False, timeout=20))
    await pool.open()
    async with pool.connection() as connection:
        await connection.execute(INSERT, [key])
        await connection.commit()
        await connection.close()  # so that the pool's tasks must replace it


@pattern(on_persistent_loop)
async def shares_aio_pika(key):
    connection = await share(key, lambda: aio_pika.connect_robust(current_task.request.amqp_url))
    async with asyncio.timeout(20), connection.channel() as channel:
        await channel.default_exchange.publish(aio_pika.Message(b""), key)


class Sender:
    """A client of the application's own, with a task that drains its queue."""

    def __init__(self):
        self.queue = asyncio.Queue()
        self.task = asyncio.create_task(self.drain())

    async def drain(self):
        while True:
            send(await self.queue.get())


@pattern(on_persistent_loop)
async def shares_own_client(key):
    (await share("sender", Sender)).queue.put_nowait(key)


@signals.worker_process_init.connect
def open_clients(**_):
    async def start():
        clients["startup"] = await connect_nats()
        clients["heartbeat"] = spawn(asyncio.sleep(3600))

    if os.environ["LOOP"]:
        asyncio.set_event_loop(get_persistent_loop())
        on_persistent_loop(start())


@pattern(on_persistent_loop)
async def uses_client_from_startup(key):
    assert not clients["heartbeat"].done()
    await clients["startup"].publish(key)
    await clients["startup"].flush()


# What only a job can do


@pattern()
async def reads_request_in_thread(key):
    request = current_task.request
    assert await asyncio.to_thread(lambda: current_task.request) is request
    send(key)


def send_limit():
    """Signal the main thread, but not as it begins to wait for a lock: Python would run the handler only afterwards."""
    main = threading.main_thread()
    if threading.current_thread() is not main:
        asleep = 0
        for _ in range(500):
            time.sleep(0.01)
            asleep = asleep + 1 if psutil.Process().status() == psutil.STATUS_SLEEPING else 0
            if asleep == 2:  # once could be a wait for the GIL
                break
    signal.pthread_kill(main.ident, signal.SIGUSR1)


def expire_limit():
    """Send the pool's signal for a soft time limit, once the caller is waiting."""
    asyncio.get_running_loop().call_soon(send_limit)


async def wait_for_limit():
    expire_limit()
    await asyncio.sleep(600)


@pattern()
async def catches_limit(key):
    try:
        await wait_for_limit()
    except asyncio.CancelledError:
        raise
    except SoftTimeLimitExceeded as error:
        assert type(pickle.loads(pickle.dumps(error))) is SoftTimeLimitExceeded  # noqa: PT017
        await deliver(key)


@pattern()
async def catches_limit_around_task_group(key):
    with contextlib.suppress(SoftTimeLimitExceeded):
        async with asyncio.timeout(600), asyncio.TaskGroup() as group:
            child = group.create_task(asyncio.sleep(600))
            await wait_for_limit()
    assert child.cancelled()
    await deliver(key)


@pattern()
async def catches_limit_in_driver(key):
    async with await psycopg.AsyncConnection.connect(DSN, autocommit=True) as connection:
        connection.add_notice_handler(lambda _: expire_limit())
        with contextlib.suppress(SoftTimeLimitExceeded):
            await connection.execute("DO $$ BEGIN RAISE NOTICE 'started'; PERFORM pg_sleep(600); END $$")
        await connection.execute(INSERT, [key])


async def transfer(key):
    with contextlib.suppress(asyncio.CancelledError):
        if KIND == "async":
            await deliver(key)
        await wait_for_limit()


@pattern()
async def swallows_cancellation(key):
    await transfer(key)


@pattern()
async def child_swallows_cancellation(key):
    await spawn(transfer(key))


@pattern()
async def blocks_past_limit(key):
    send_limit()
    time.sleep(600)
