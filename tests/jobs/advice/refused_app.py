"""Jobs that would end with a wrong result, each beside the correct jobs that resemble it most."""

import asyncio
import contextlib
import functools
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import tenacity
import wrapt
from celery import Celery, Task, current_task, group
from celery.exceptions import Ignore
from pydantic import BaseModel
from sqlalchemy import create_engine, event, insert, make_url, text
from sqlalchemy.orm import Session

from harness import Job, NotReady, Permanent, RetryLater
from tests.compat.differential.catalogue import Row, Status
from tests.jobs.advice.app import (
    AT_ONCE,
    IS_ASYNC,
    LAYER,
    app,
    checkpoint,
    decline,
    engine,
    harness,
    job,
    repeat,
    sessions,
    time_out_once,
)
from tests.jobs.advice.stores import DjangoStore, SessionStore, run, wait

other_url = make_url(os.environ["OTHER_URL"]).set(drivername="postgresql+psycopg2")
other_engine = create_engine(other_url)
other_app = Celery("other", broker=os.environ["BROKER_URL"], backend=f"db+{other_url.render_as_string(False)}")
other_app.conf.task_default_queue = "jobs"
app.set_current()
redis = app.backend.client


def fail_first_attempt(call):
    if call.job.attempt == 1:
        raise ConnectionError


def variant(name, program, *arguments, **options):
    """Define a job that calls `program(store, call, *arguments)`."""

    async def call_program(store, call):
        return await program(store, call, *arguments)

    call_program.__name__ = name
    return job(call_program, **options)


# External effects.


class Unreachable(Exception):
    """Nothing was sent."""


def retry_without_error(task, error):
    raise task.retry()


def raise_another(kind, *arguments):
    def handle(task, error):
        raise kind(*arguments) from error

    return handle


def call_second_bank(task, error):
    raise TimeoutError


async def pay(store, call, error=TimeoutError, handle=None):
    if redis.rpush(f"calls:{store.key}", "paid") > 1:
        return
    if error is None:
        raise call.task.retry()
    try:
        raise error
    except Exception as caught:
        if handle is None:
            raise
        handle(call.task, caught)


external = functools.partial(variant, effects="external")
external("times_out", pay)
external("times_out_with_own_commits", pay, atomic=False)
external("retries_any_error", pay, TimeoutError, retry_without_error)
external("retries_unknown_error", pay, TimeoutError, retry_without_error, unknown=(TimeoutError,))
external("passes_error_to_retry", pay, TimeoutError, lambda task, error: task.retry(exc=error))
external("retries_later", pay, TimeoutError, lambda task, _: task.retry(throw=False), atomic=False)
external("autoretries_everything", pay, autoretry_for=(Exception,))
external("lists_everything", pay, retry=(Exception,))
external("lists_another_error", pay, retry=(Unreachable,))
external("times_out_in_fallback", pay, Unreachable, call_second_bank, retry=(Unreachable,))
external("has_one_unknown_member", pay, ExceptionGroup("", [Unreachable(), TimeoutError()]), retry=(Unreachable,))
external("lists_its_error", pay, Unreachable, retry=(Unreachable,))
external("lists_the_cause", pay, Unreachable, raise_another(ValueError), retry=(Unreachable,))
external("autoretries_its_error", pay, Unreachable, autoretry_for=(Unreachable,))
external("retries_listed_error", pay, Unreachable, retry_without_error, retry=(Unreachable,))
external("has_own_unknown", pay, Unreachable, unknown=(TimeoutError,))
external("has_nothing_unknown", pay, unknown=())
external("raises_retry_later", pay, Unreachable, raise_another(RetryLater, 0))
external("retries_without_an_error", pay, None)
external("raises_permanent", pay, Unreachable, raise_another(Permanent))
external("lists_permanent", pay, Unreachable, permanent=(Unreachable,))


class PartlySent(ExceptionGroup):
    pass


external("is_partly_sent", pay, PartlySent("", [Unreachable()]), unknown=(PartlySent,), retry=(Unreachable,))


class CallsAgain(Task):
    def __call__(self, *args, **kwargs):
        return tenacity.retry(super().__call__)(*args, **kwargs)


external("times_out_under_tenacity", pay, decorator=tenacity.retry)
external("times_out_under_tenacity_with_own_commits", pay, decorator=tenacity.retry, atomic=False)
external("times_out_in_base_class", pay, base=CallsAgain)
external("repeats_listed_error", pay, Unreachable, decorator=tenacity.retry, retry=(Unreachable,))
external("repeats_with_nothing_unknown", pay, decorator=tenacity.retry, unknown=())


# before_start.


def raising(error):
    class Raises(Task):
        def before_start(self, task_id, args, kwargs):
            raise error

    return Raises


async def pay_out(store, call):
    redis.rpush(f"calls:{store.key}", "paid")
    await store.add("paid")
    if not call.task.spec.atomic:
        await store.commit()


class AcceptsOnce(Task):
    def before_start(self, task_id, args, kwargs):
        if redis.incr(f"started:{task_id}") > 1:
            raise Ignore
        redis.blpop(f"go:{task_id}", 60)


variant("is_forbidden", pay_out, base=raising(PermissionError))
variant("is_ignored", pay_out, base=raising(Ignore))
variant("is_ignored_with_own_commits", pay_out, base=raising(Ignore), atomic=False)
external("is_forbidden_to_call", pay_out, base=raising(TimeoutError), unknown=(Exception,))
variant("is_accepted_once", pay_out, base=AcceptsOnce)
variant("is_accepted_once_in_a_race", pay_out, base=AcceptsOnce)


# A wrapper that catches an error.


def wrapping(call_handler):
    """Return a decorator that calls the coroutine function `call_handler(handler, store)`."""

    def decorate(function):
        def start(task, job, *session):
            store = DjangoStore(job.id) if LAYER == "django" else SessionStore(job.id, *session or [None], sessions)
            return call_handler(lambda: wait(function(task, job, *session)), store)

        async def async_wrapper(*arguments):
            return await start(*arguments)

        def wrapper(*arguments):
            return run(start(*arguments))

        return functools.wraps(function)(async_wrapper if IS_ASYNC else wrapper)

    return decorate


@wrapping
async def swallow(handler, store):
    with contextlib.suppress(Permanent):
        await handler()


@wrapping
async def swallow_outside_savepoint(handler, store):
    with contextlib.suppress(Permanent):
        async with store.savepoint():
            await handler()
    await store.add("logged")


@wrapping
async def audit_and_swallow(handler, store):
    await store.add("logged")
    with contextlib.suppress(Permanent):
        await handler()


@wrapping
async def roll_back_and_swallow(handler, store):
    try:
        await handler()
    except Permanent:
        await wait(store.session.rollback())


@wrapping
async def decline_afterwards(handler, store):
    await handler()
    decline()


@wrapping
async def charge_quota(handler, store):
    await store.add("quota")
    await handler()


@wrapt.decorator
def swallow_with_wrapt(function, instance, args, kwargs):
    async def await_handler():
        with contextlib.suppress(Permanent):
            await function(*args, **kwargs)

    with contextlib.suppress(Permanent):
        return await_handler() if IS_ASYNC else function(*args, **kwargs)


@wrapt.decorator
def check_call(function, instance, args, kwargs):
    assert (isinstance(instance, Task), instance in args, function.__module__) == (True, False, job.__module__)
    return function(*args, **kwargs)


def around(outer, inner):
    return lambda function: outer(inner(function))


class Swallows(Task):
    def __call__(self, *args, **kwargs):
        with contextlib.suppress(Permanent):
            return self.run(*args, **kwargs)


async def declined_after(store, call, action):
    await action(store)
    decline()


async def add(store):
    await store.add("debit")


async def add_and_flush(store):
    await store.add("debit")
    await store.read()


async def add_before_failed_savepoint(store):
    await add_and_flush(store)
    with contextlib.suppress(LookupError):
        async with store.savepoint():
            await add_and_flush(store)
            raise LookupError


async def add_and_commit(store):
    await store.add("debit")
    await store.commit()


async def send(store):
    record.delay(store.key)


ACTIONS = {
    "add": add,
    "flush": add_and_flush,
    "savepoint": add_before_failed_savepoint,
    "delete": lambda store: store.execute(f"DELETE FROM statuses WHERE key = '{store.key}'"),
    "function": lambda store: store.execute(f"SELECT add_row('{store.key}')"),
    "send": send,
    "read": lambda store: store.execute("SELECT count(*) FROM rows"),
    "no_row": lambda store: store.update("failed", key="unknown"),
}
for name, action in ACTIONS.items():
    variant(f"swallows_after_{name}", declined_after, action, decorator=swallow)
    variant(f"undoes_{name}", declined_after, action, decorator=swallow_outside_savepoint)
variant("swallows_after_commit", declined_after, add_and_commit, decorator=swallow, defer_commits=True)
variant("wrapt_swallows_after_flush", declined_after, add_and_flush, decorator=swallow_with_wrapt)
variant("wrapt_swallows_around_wrapt", declined_after, add_and_flush, decorator=around(swallow_with_wrapt, check_call))
variant("wrapt_swallows_after_read", declined_after, ACTIONS["read"], decorator=swallow_with_wrapt)
variant("swallows_in_base_class", declined_after, add_and_flush, base=Swallows)
variant("audits_a_reader", declined_after, lambda store: store.read(), decorator=audit_and_swallow)
variant("audits_a_writer", declined_after, add, decorator=audit_and_swallow)
variant("rolls_back_failed_call", declined_after, add, decorator=roll_back_and_swallow)
for outcome, outer in (("swallows", swallow), ("undoes", swallow_outside_savepoint)):
    variant(f"{outcome}_error_of_decorator", lambda store, _: add(store), decorator=around(outer, decline_afterwards))
    variant(f"{outcome}_write_of_decorator", declined_after, ACTIONS["read"], decorator=around(outer, charge_quota))
variant("passes_two_decorators", lambda store, _: add(store), decorator=around(swallow, charge_quota))


def ignore_timeout(function):
    @functools.wraps(function)
    async def wrapper(job):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as job_timeouts[job.id]:
                await function(job)

    return wrapper


job_timeouts = {}


async def time_out(job):
    job_timeouts[job.id].reschedule(0)
    await asyncio.Event().wait()


async def debit(job):
    if LAYER == "django":
        from asgiref.sync import sync_to_async

        await sync_to_async(write)(job)
    else:
        async with sessions.begin() as session:
            session.add(Row(key=job.id, note="debit"))


@harness.job(name="times_out_after_write", defer_commits=True, policy=AT_ONCE)
@ignore_timeout
async def times_out_after_write(job: Job):
    await debit(job)
    await time_out(job)


@harness.job(name="times_out_before_write", defer_commits=True, policy=AT_ONCE)
@ignore_timeout
async def times_out_before_write(job: Job):
    await time_out(job)
    await debit(job)


@job(decorator=repeat)
async def checkpoints_in_second_call(store, call):
    await add_and_flush(store)
    time_out_once(call)
    await checkpoint(call, 1)


@job(decorator=repeat, defer_commits=True)
async def repeats_its_own_transaction(store, call):
    async with store.transaction():
        await add_and_flush(store)
        time_out_once(call)


# Threads, other databases and other apps.


@harness.job(name="record")
def record(job: Job, key: str):
    redis.rpush(f"calls:{key}", job.id)


@app.task(name="plain_record")
def plain_record(key):
    redis.rpush(f"calls:{key}", "plain")


@contextlib.contextmanager
def begin(is_other):
    """Yield a connection that is not the job's, in a transaction, and a function that executes SQL on it."""
    if LAYER == "django":
        from django.db import connections, transaction

        connection = connections["other" if is_other else "default"]
        with transaction.atomic(connection.alias), connection.cursor() as cursor:
            yield connection, cursor.execute
    else:
        with (other_engine if is_other else engine).begin() as connection:
            yield connection, connection.exec_driver_sql


def write(job, is_other=False):
    with begin(is_other) as (_, execute):
        execute(f"INSERT INTO rows (key, note, tenant) VALUES ('{job.id}', 'posted', '')")


def write_by_function(job, is_other=False):
    with begin(is_other) as (_, execute):
        execute(f"SELECT add_row('{job.id}')")


def write_outside(job, is_other=False):
    with job.outside_transaction():
        write(job, is_other)


def write_once(job, is_other=False):
    with begin(is_other) as (connection, execute):
        if harness.once(connection, "post", job_id=job.id):
            execute(f"INSERT INTO rows (key, note, tenant) VALUES ('{job.id}', 'posted', '')")


def enqueue(job, **options):
    with begin(is_other=False) as (connection, _):
        harness.enqueue(connection, record, job.id, **options)


def immediately(action):
    def send_immediately(job):
        with harness.send_immediately():
            action(job)

    return send_immediately


def keep_books(job):
    other_app.backend.store_result(job.id, 1, "PROGRESS")
    if LAYER == "django":
        from django.core.cache import cache

        cache.set(job.id, 1)
        cache.delete(job.id)


async def repeated(store, call, action, in_thread):
    with ThreadPoolExecutor(1) as pool:
        if in_thread:
            pool.submit(action, call.job).exception()  # the job fails even if nobody looks at the error
        else:
            action(call.job)
    if action in REPEATED:
        fail_first_attempt(call)


def through_other_app(job, **options):
    other_app.send_task("record", [job.id], ignore_result=True, **options)


def send_frozen(job):
    call = record.s(job.id)
    call.freeze()
    call.delay()


IN_THREAD = {
    "writes": write,
    "writes_by_function": write_by_function,
    "writes_outside": write_outside,
    "writes_once": write_once,
    "sends": lambda job: record.delay(job.id),
    "sends_plain_task_with_id": lambda job: plain_record.apply_async((job.id,), task_id=f"{job.id}-sent"),
    "sends_group": lambda job: group(record.s(job.id)).delay(),
    "sends_frozen": send_frozen,
    "sends_chain": lambda job: (record.s(job.id) | record.si(job.id)).delay(),
    "sends_group_with_id": lambda job: group(record.s(job.id).set(task_id=f"{job.id}-sent")).delay(),
    "applies": lambda job: record.apply((job.id,)),
    "enqueues": enqueue,
    "sends_with_id": lambda job: record.apply_async((job.id,), task_id=f"{job.id}-sent"),
    "enqueues_with_id": lambda job: enqueue(job, job_id=f"{job.id}-sent"),
    "sends_immediately": immediately(lambda job: record.delay(job.id)),
    "keeps_books": keep_books,
}
IN_HANDLER = {
    **{
        f"{name}_elsewhere": functools.partial(IN_THREAD[name], is_other=True)
        for name in ("writes", "writes_by_function", "writes_outside", "writes_once")
    },
    "writes_through_own_engine": write,
    "writes_once_through_own_engine": write_once,
    "sends": IN_THREAD["sends"],
    "sends_through_other_app": through_other_app,
    "sends_through_other_app_with_id": lambda job: through_other_app(job, task_id=f"{job.id}-sent"),
    "sends_group_through_other_app": lambda job: group(other_app.signature("unknown"), app=other_app).delay(),
    "sends_through_other_app_immediately": immediately(through_other_app),
    "keeps_books": keep_books,
}
#: The actions whose job fails its first attempt.
REPEATED = [
    action
    for name, action in (*IN_THREAD.items(), *IN_HANDLER.items())
    if any(word in name for word in ("outside", "once", "immediately", "books"))
    or ("_id" in name and "plain" not in name)
]
for name, action in IN_THREAD.items():
    variant(f"thread_{name}", repeated, action, True)
for name, action in IN_HANDLER.items():
    variant(name, repeated, action, False)
for effects in ("external", "none"):
    variant(f"{effects}_writes", repeated, write, False, effects=effects)
    variant(f"{effects}_writes_elsewhere", repeated, IN_HANDLER["writes_elsewhere"], False, effects=effects)
    variant(f"{effects}_thread_writes_elsewhere", repeated, IN_HANDLER["writes_elsewhere"], True, effects=effects)
    variant(f"{effects}_thread_sends", repeated, IN_THREAD["sends"], True, effects=effects)


@job
async def sends_and_retries(store, call):
    record.delay(store.key)
    fail_first_attempt(call)


# retry() after commit(), and rollback().


@job(defer_commits=True)
async def checkpoints_before_retry(store, call):
    if call.job.state is None:
        await add_and_commit(store)
        await checkpoint(call, 1)
        raise call.task.retry()


@job(defer_commits=True)
async def commits_nothing_before_retry(store, call):
    await store.load()
    await store.commit()
    if call.job.attempt == 1:
        raise call.task.retry()
    await add_and_commit(store)


@job(defer_commits=True)
async def commits_and_waits(store, call):
    await add_and_commit(store)
    if redis.incr(f"waited:{store.key}") == 1:
        raise NotReady


@job(defer_commits=True)
async def commits_and_retries_later(store, call):
    await add_and_commit(store)
    raise RetryLater(0)


@job(defer_commits=True)
async def commits_and_retries_later_for_error(store, call):
    await add_and_commit(store)
    try:
        fail_first_attempt(call)
    except ConnectionError:
        raise RetryLater(0) from None


@job
async def drops_earlier_items(store, call):
    await store.add("good")
    await wait(store.session.rollback())
    await store.add("last")


# Sessions that began before the job.


class Loads(Task):
    def before_start(self, task_id, args, kwargs):
        self.session = Session(engine)
        self.status = self.session.get_one(Status, task_id)

    def after_return(self, *_):
        self.session.close()


@job(base=Loads)
async def changes_earlier_row(store, call):
    call.task.status.state = "done"


@job(base=Loads)
async def adds_to_earlier_session(store, call):
    call.task.session.add(Row(key=store.key, note="lost"))


@job(base=Loads)
async def deletes_earlier_row(store, call):
    call.task.session.delete(call.task.status)


@job(base=Loads)
async def deletes_merged_row(store, call):
    await wait(store.session.delete(await wait(store.session.merge(call.task.status))))


@job(base=Loads)
async def changes_merged_row(store, call):
    (await wait(store.session.merge(call.task.status))).state = "done"


@job(base=Loads)
async def merges_changed_row(store, call):
    call.task.status.state = "done"
    await wait(store.session.merge(call.task.status))


# apply()


@harness.job(name="invoice")
def invoice(fails: bool):
    if fails:
        decline()


@harness.job(name="receipt")
def receipt():
    decline()


@job
async def checks_failed_group(store, call):
    assert group(invoice.s(True), receipt.s()).apply().failed()
    await store.add("closed")


async def close_order(store, call, fails, read=None):
    result = invoice.apply((fails,))
    await store.add("closed")
    if read is not None:
        await wait(read(call, result))
    if not call.task.spec.atomic:
        await store.commit()


variant("ignores_failed_job", close_order, True)
variant("ignores_failed_job_with_own_commits", close_order, True, atomic=False)
variant("checkpoints_after_failed_job", close_order, True, lambda call, _: checkpoint(call, 1))
variant("ignores_successful_job", close_order, False)
variant("checks_any_failed_job", close_order, True, lambda _, first: invoice.apply([True]) and first.failed())
variant("checks_another_failed_job", close_order, True, lambda *_: receipt.apply().failed())
variant("checks_failed_job", close_order, True, lambda _, result: result.failed())
variant(
    "gets_error_of_job", close_order, True, lambda _, result: result.get(propagate=False, disable_sync_subtasks=False)
)


def run_for_caller(execute, key, sql):
    record.delay(key) if sql == "send" else execute(sql.format(key))


if LAYER == "django":

    @harness.job(name="applied")
    def applied(key: str, sql: str):
        from django.db import connection

        run_for_caller(connection.cursor().execute, key, sql)

else:

    @harness.job(name="applied")
    def applied(session: Session, key: str, sql: str):
        run_for_caller(session.connection().exec_driver_sql, key, sql)


POST = "INSERT INTO rows (key, note, tenant) VALUES ('{}', 'posted', '')"


async def apply_and_retry(store, call, apply):
    apply(call.job)
    fail_first_attempt(call)


@harness.job(name="middle")
def middle(key: str):
    return applied.apply((key, POST)).failed()


def apply_outside(job, is_nested=False):
    with job.outside_transaction():
        middle.apply((job.id,)) if is_nested else applied.apply((job.id, POST))


for name, apply in {
    "writer": lambda job: applied.apply((job.id, POST)).failed(),
    "sender": lambda job: applied.apply((job.id, "send")).failed(),
    "writing_function": lambda job: applied.apply((job.id, "SELECT add_row('{}')")).failed(),
    "writing_group": lambda job: group(applied.s(job.id, POST)).apply().failed(),
    "writing_map": lambda job: applied.starmap([(job.id, POST)]).apply().failed(),
    "writer_with_headers": lambda job: applied.apply((job.id, POST), headers=current_task.request.headers).failed(),
    "writer_through_another": lambda job: middle.apply((job.id,)).failed(),
    "map_with_id": lambda job: applied.starmap([(job.id, POST)]).apply(task_id=f"{job.id}-applied"),
    "writer_through_another_outside": lambda job: apply_outside(job, is_nested=True),
    "reader": lambda job: applied.apply((job.id, "SELECT '{}'")),
    "writer_with_id": lambda job: applied.apply((job.id, POST), task_id=f"{job.id}-applied"),
    "writer_outside": apply_outside,
}.items():
    variant(f"applies_{name}", apply_and_retry, apply)


# asyncio tasks.


async def notify(key):
    await asyncio.sleep(0.05)
    record.delay(key)


async def notify_in_group(key):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(asyncio.Event().wait())


@harness.job(name="leaves_task")
async def leaves_task(job: Job):
    asyncio.get_running_loop().create_task(notify(job.id))


@harness.job(name="leaves_task_with_own_commits", atomic=False)
async def leaves_task_with_own_commits(job: Job):
    asyncio.get_running_loop().create_task(notify(job.id))


@harness.job(name="awaits_task")
async def awaits_task(job: Job):
    await asyncio.create_task(notify(job.id))


@harness.job(name="cancels_task")
async def cancels_task(job: Job):
    task = asyncio.create_task(notify_in_group(job.id))
    await asyncio.sleep(0.01)
    task.cancel()


async def fetch(after=None):
    await asyncio.wait_for((after or asyncio.Event()).wait(), 300)
    raise ConnectionError


async def fail():
    await asyncio.sleep(0.01)
    raise ConnectionError


@harness.job(name="catches_error_of_gather")
async def catches_error_of_gather():
    with contextlib.suppress(ConnectionError):
        await asyncio.gather(fail(), fetch(), asyncio.create_task(fetch()), asyncio.gather(fetch()))


@harness.job(name="takes_first_completed")
async def takes_first_completed():
    await next(iter(asyncio.as_completed([asyncio.sleep(0.01), fetch()])))


@harness.job(name="never_awaits_gather")
async def never_awaits_gather():
    await asyncio.wait([asyncio.gather(fail(), fetch())])


@harness.job(name="gives_up_writer", defer_commits=True)
async def gives_up_writer(job: Job):
    debited = asyncio.Event()

    async def transfer():
        await debit(job)
        debited.set()
        await fetch()

    with contextlib.suppress(ConnectionError):
        await asyncio.gather(fetch(after=debited), transfer())


# After the commit.


@job
async def raises_after_commit(store, call):
    await store.add("order")
    await wait(call.job.commit())
    raise LookupError("the lock is gone")


@job
async def returns_after_commit(store, call):
    await store.add("order")
    await wait(call.job.commit())


@job
async def is_killed_after_commit(store, call):
    await store.add("order")
    await wait(call.job.commit())
    os.kill(os.getpid(), signal.SIGKILL)


@job
async def is_killed_after_checkpoint(store, call):
    """The harness's own connections are of no use until the kill."""
    if call.job.state is None:
        await with_callback(store, call, lambda key: redis.rpush(f"calls:{key}", "called"))
        with patch.object(type(harness.database), "begin", lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)):
            await wait(call.job.checkpoint(1))
        redis.rpush(f"calls:{store.key}", "continued")
        os.kill(os.getpid(), signal.SIGKILL)


async def with_callback(store, call, callback):
    await store.add("order")
    if LAYER == "django":
        store.db.transaction.on_commit(lambda: callback(store.key))
    else:
        session = getattr(store.session, "sync_session", store.session)
        event.listen(session, "after_commit", lambda _: callback(store.key))


def wait_for_test(key):
    redis.rpush(f"calls:{key}", "waiting")
    while not redis.exists(f"go:{key}"):
        time.sleep(0.05)


variant("is_killed_in_callback", with_callback, lambda key: os.kill(os.getpid(), signal.SIGKILL))


@job
async def has_callback_in_tenant_role(store, call):
    await with_callback(store, call, lambda key: redis.rpush(f"calls:{key}", "called"))
    await store.read()
    await store.execute("SET LOCAL ROLE pg_monitor")


@job
async def has_robust_callback(store, call):
    store.db.transaction.on_commit(lambda: int("-".join(("private", "argument"))), robust=True)


variant("has_slow_callback", with_callback, wait_for_test)


class User(BaseModel):
    name: str
    password_hash: str


@harness.job(name="returns_user", pydantic=True, pydantic_dump_kwargs={"exclude": {"password_hash"}})
async def returns_user() -> User:
    return User(name="ann", password_hash="secret")


# once() in a task that is called as a function.


@app.task(name="charge")
def charge(key, note):
    with Session(engine) as session, session.begin():
        if harness.once(session, "charge"):
            session.execute(insert(Row).values(key=key, note=note))


@harness.job(name="calls_charge", atomic=False, policy=AT_ONCE)
def calls_charge(job: Job):
    charge(job.id, "charged")
    if job.attempt == 1:
        raise ConnectionError


@app.task(name="task_calls_charge", bind=True)
def task_calls_charge(self):
    charge(self.request.id, "charged")
    if not self.request.retries:
        raise self.retry(countdown=0)
    with engine.begin() as connection:
        connection.execute(text("UPDATE statuses SET state = 'done' WHERE key = :key"), {"key": self.request.id})


@harness.job(name="calls_charge_twice", atomic=False, policy=AT_ONCE)
def calls_charge_twice(job: Job):
    charge(job.id, "first")
    if job.attempt == 1:
        raise ConnectionError
    charge(job.id, "second")
