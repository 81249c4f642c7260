"""Jobs that one transaction surprises, the forms that the warnings name, and correct jobs that resemble them."""

import asyncio
import contextlib
import functools
import os
import weakref
from types import SimpleNamespace
from uuid import UUID, uuid4

import tenacity
from celery import Celery, chain
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, Job, JobTask, Permanent, Policy
from tests.jobs.advice.stores import DjangoStore, SessionStore, enter, run, wait

LAYER = os.environ["LAYER"]
#: The layer `url` has neither `sessions=` nor `database=`.
DRIVER = "psycopg" if LAYER in ("django", "url") else LAYER
IS_ASYNC = LAYER == "asyncpg"
url = make_url(os.environ["DATABASE_URL"])
engine = create_engine(url.set(drivername="postgresql+psycopg2"))
if IS_ASYNC:
    sessions = async_sessionmaker(create_async_engine(url.set(drivername="postgresql+asyncpg")), expire_on_commit=False)
else:
    sessions = sessionmaker(create_engine(url.set(drivername=f"postgresql+{DRIVER}")))

app = Celery("advice", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", task_time_limit=300, worker_prefetch_multiplier=1)
layers = {"django": {"database": "django"}, "url": {}}
harness = Harness(app, relay_poll=0.1, run_lease=3, **layers.get(LAYER, {"sessions": sessions}))
AT_ONCE = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")


def job(program=None, *, decorator=lambda function: function, **options):
    """Define a job that calls `program`. With options about commits, it opens a session of its own."""
    if program is None:
        return functools.partial(job, decorator=decorator, **options)

    async def call(task, job, session=None):
        async with contextlib.AsyncExitStack() as stack:
            if LAYER == "django":
                store = DjangoStore(job.id)
            else:
                store = SessionStore(job.id, session or await stack.enter_async_context(enter(sessions())), sessions)
            return await program(store, SimpleNamespace(task=task, job=job))

    def with_session(self, job: Job, session: Session):
        return run(call(self, job, session))

    def without_session(self, job: Job):
        return run(call(self, job))

    async def with_async_session(self, job: Job, session: AsyncSession):
        return await call(self, job, session)

    async def without_async_session(self, job: Job):
        return await call(self, job)

    if LAYER == "django" or options.keys() & {"atomic", "defer_commits"}:
        function = without_async_session if IS_ASYNC else without_session
    else:
        function = with_async_session if IS_ASYNC else with_session
    options = {"max_retries": 2, "default_retry_delay": 0, "policy": AT_ONCE, **options}
    return harness.job(name=program.__name__, bind=True, **options)(decorator(function))


def decline():
    raise Permanent("declined")


def time_out_once(call):
    """Fail the first call of a job's first attempt."""
    if not (call.task.request.retries or call.task.request.get("has_timed_out")):
        call.task.request.has_timed_out = True
        raise TimeoutError


# A status that is saved for an error.


@job
async def updates_and_raises(store, call):
    try:
        decline()
    except Permanent:
        await store.update("failed")
        raise


@job
async def assigns_and_raises(store, call):
    status = await store.load()
    await store.assign(status, "running")
    try:
        decline()
    except Permanent:
        await store.assign(status, "failed")
        raise


@job
async def adds_and_raises_from(store, call):
    try:
        raise LookupError
    except LookupError as error:
        await store.add("failed")
        raise Permanent("declined") from error


@contextlib.asynccontextmanager
async def marking_failure(store):
    try:
        yield
    except Permanent:
        await store.update("failed")
        raise


@job
async def fails_in_context_manager(store, call):
    async with marking_failure(store):
        decline()


@job
async def gets_or_creates_and_raises(store, call):
    try:
        decline()
    except Permanent:
        await store.get_or_create("failed")
        raise


@job(defer_commits=True)
async def commits_failure_and_retries(store, call):
    try:
        raise ConnectionError
    except ConnectionError as error:
        await store.assign(await store.load(), "failed")
        await store.commit()
        raise call.task.retry(exc=error)  # noqa: B904


@job(defer_commits=True, autoretry_for=(ConnectionError,))
async def logs_failure_in_new_session(store, call):
    try:
        raise ConnectionError
    except ConnectionError:
        await store.add_in_new_session("failed")
        raise


class KeepsStatus(JobTask):
    def add_state(self, key, state):
        with engine.begin() as connection:
            update = text("UPDATE statuses SET state = state || :state WHERE key = :key")
            connection.execute(update, {"state": f", {state}", "key": key})

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        self.add_state(task_id, "retrying")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        self.add_state(task_id, "failed")


@job(base=KeepsStatus, max_retries=1, autoretry_for=(ConnectionError,))
async def leaves_status_to_hooks(store, call):
    await store.update("done")
    raise ConnectionError


@job
async def logs_failure_outside(store, call):
    await store.add("order")
    await store.read()
    try:
        decline()
    except Permanent:
        with call.job.outside_transaction():
            await store.add_in_new_session("failed")
        raise


# A log of attempts.


def get_response(call):
    return "503" if call.task.request.retries < 2 else "200"


@job(defer_commits=True)
async def logs_attempt(store, call):
    await store.add(response := get_response(call))
    await store.commit()
    if response != "200":
        raise call.task.retry()


@job(atomic=False)
async def logs_attempt_without_transaction(store, call):
    async with store.transaction():
        if await store.once(harness, "order"):
            await store.add("order")
    await store.add(response := get_response(call))
    await store.commit()
    if response != "200":
        raise call.task.retry()


async def checkpoint(call, state):
    await wait(call.job.checkpoint(state))


async def mail_each(store, call, after_each):
    for name in ("ann", "bob", "eve"):
        if name not in await store.list_notes():
            if name == "eve":
                time_out_once(call)
            app.backend.client.rpush(f"mails:{store.key}", name)
            await store.add(name)
            await after_each()


@job(autoretry_for=(TimeoutError,))
async def mails_in_one_transaction(store, call):
    await mail_each(store, call, store.read)


@job(autoretry_for=(TimeoutError,))
async def mails_with_checkpoints(store, call):
    await mail_each(store, call, functools.partial(checkpoint, call, None))


@job(atomic=False, autoretry_for=(TimeoutError,))
async def mails_with_own_commits(store, call):
    await mail_each(store, call, store.commit)


@job(max_retries=0, policy=None)
async def updates_locked_row_outside(store, call):
    await store.update("running")
    with call.job.outside_transaction():
        await store.update_in_new_session("failed")
    decline()


# A decorator that calls the handler again.

repeat = tenacity.retry(retry=tenacity.retry_if_exception_type(TimeoutError))


@job(decorator=repeat)
async def writes_before_repeat(store, call):
    await store.add("order")
    await store.read()
    time_out_once(call)


@job(decorator=repeat)
async def adds_before_repeat(store, call):
    await store.add("order")
    time_out_once(call)


@job(decorator=repeat)
async def repeats_in_savepoint(store, call):
    async with store.savepoint():
        await store.add("order")
        await store.read()
        time_out_once(call)


@job(autoretry_for=(TimeoutError,))
async def retries_without_decorator(store, call):
    await store.add("order")
    await store.read()
    time_out_once(call)


# A wait for another task.


@app.task(name="double")
def double(number):
    return 2 * number


async def get(result, timeout):
    block = functools.partial(result.get, timeout=timeout, disable_sync_subtasks=False)
    return await asyncio.to_thread(block) if IS_ASYNC else block()


@job(max_retries=0)
async def waits_for_task(store, call):
    await get(double.delay(2), 0.1)


@job(max_retries=0)
async def waits_for_unknown_result(store, call):
    await get(app.AsyncResult("unknown"), 0.1)


@job
async def waits_for_immediate_task(store, call):
    with harness.send_immediately():
        result = double.delay(2)
    await store.add(str(await get(result, 100)))


@app.task(name="save")
def save(number, key):
    with engine.begin() as connection:
        connection.execute(
            text("INSERT INTO rows (key, note, tenant) VALUES (:k, :n, '')"), {"k": key, "n": str(number)}
        )


@job
async def sends_chain(store, call):
    chain(double.s(2), save.s(call.job.id)).delay()


# An ID for a parameter that takes text.


def define_takers():
    def takes_text(pk: str): ...

    def takes_number(pk: str | int): ...

    def takes_uuid(pk: str | UUID): ...

    class Converts(JobTask):
        def before_start(self, task_id, args, kwargs):
            if args:
                args[0] = str(args[0])
            else:
                kwargs["pk"] = str(kwargs["pk"])

    for name in ("number_for_text", "uuid_for_text", "text_for_text"):
        harness.job(name=name)(takes_text)
    harness.job(name="converted", base=Converts)(takes_text)
    harness.job(name="unvalidated", validate=False)(takes_text)
    harness.job(name="number_for_union")(takes_number)
    harness.job(name="uuid_for_union")(takes_uuid)


define_takers()


@app.task(name="send_id")
def send_id(name):
    pk = {"uuid": uuid4(), "text": str(uuid4())}.get(name.partition("_")[0], 7)
    app.tasks[name].apply_async((pk,), task_id=name)
    app.tasks[name].apply_async(kwargs={"pk": pk}, task_id=f"{name} again")


# Correct jobs.


@job
async def fails_after_writing(store, call):
    await store.add("order")
    await store.assign(await store.load(), "done")
    decline()


@job
async def fails_after_get_or_create(store, call):
    await store.get_or_create("order")
    decline()


@job
async def fails_otherwise_after_creating(store, call):
    try:
        raise LookupError
    except LookupError:
        await store.add("order")
        await store.read()
        decline()


@job(defer_commits=True)
async def retries_after_get_or_create(store, call):
    await store.get_or_create("order")
    await store.commit()
    if not call.task.request.retries:
        raise call.task.retry()


@job(decorator=repeat)
async def repeats_get_or_create(store, call):
    await store.get_or_create("order")
    time_out_once(call)


@job(decorator=repeat)
async def repeats_before_writing(store, call):
    await store.load()
    time_out_once(call)
    await store.add("order")


@job
async def reads_while_failing(store, call):
    await store.assign(await store.load(), "done")
    try:
        decline()
    except Permanent:
        await store.read()
        raise


@job
async def changes_no_row_while_failing(store, call):
    try:
        decline()
    except Permanent:
        await store.update("failed", key="unknown")
        raise


@job
async def cleans_up_while_failing(store, call):
    await store.execute("CREATE TEMP TABLE scratch AS SELECT 1")
    try:
        decline()
    finally:
        await store.execute("DELETE FROM scratch")
        await store.execute("DROP TABLE scratch")


@job
async def saves_failure_and_returns(store, call):
    try:
        decline()
    except Permanent:
        await store.update("failed")


@job
async def saves_failure_in_checkpoint(store, call):
    try:
        decline()
    except Permanent:
        await store.update("failed")
        await checkpoint(call, 1)
        raise


@job(defer_commits=True)
async def retries_in_transaction(store, call):
    async with store.transaction():
        await store.add("order")
        await store.read()
        if not call.task.request.retries:
            raise call.task.retry()


@job
async def fails_with_an_error_like_an_earlier_one(store, call):
    for is_optional in (True, False):
        try:
            decline()
        except Permanent:
            if not is_optional:
                raise
            await store.update("skipped")


class Resource:
    """Stands for a file or a lock that Python releases when its function returns."""


async def use_resource(store):
    resource = Resource()
    try:
        raise LookupError
    except LookupError:
        await store.add("order")
    return weakref.ref(resource)


@job
async def releases_variables(store, call):
    find_resource = await use_resource(store)
    await store.add("kept" if find_resource() else "released")


def note_repeat(function):
    """Log the error of a first call in the job's transaction, and call the handler again."""

    def store_of(job, session=None):
        return DjangoStore(job.id) if LAYER == "django" else SessionStore(job.id, session, sessions)

    async def repeat_once(handler, task, **injected):
        with contextlib.suppress(TimeoutError):
            return await wait(handler(task, **injected))
        await store_of(**injected).add("repeating")
        return await wait(handler(task, **injected))

    @functools.wraps(function)
    def wrapper(task, job, session=None):
        return run(repeat_once(function, task, job=job, **({"session": session} if session else {})))

    @functools.wraps(function)
    async def async_wrapper(task, job, session):
        return await repeat_once(function, task, job=job, session=session)

    return async_wrapper if IS_ASYNC else wrapper


@job(decorator=note_repeat)
async def has_repeat_logged_by_decorator(store, call):
    time_out_once(call)
    await store.add("order")
