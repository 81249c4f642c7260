"""The app under test: one task for each case of the plan. It uses only the public API, so that releases can run it."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from uuid import uuid4

import tenacity
from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util.concurrency import await_only, in_greenlet

from harness import Batch, Harness, Job, NotReady, Permanent, Policy, RetryLater
from tests.campaigns.pairs import journal
from tests.campaigns.pairs.case import APP_POOL, RETRY_AFTER, URGENT, Case, read_plan
from tests.campaigns.pairs.options import Down, build_keywords, is_supported, rate
from tests.rigs.apps.adapters import FOR_PGBOUNCER, wait

#: Seconds that each run takes, so that an overlap shows.
WORK = 0.02
STACK, _planned = read_plan(journal.get_folder())
CASES = [case for case in _planned if is_supported(case)]


def _name_connections() -> None:
    """Put the process ID into `pg_stat_activity`, so that a finding shows who holds the connections."""
    os.environ["PGAPPNAME"] = str(os.getpid())


_name_connections()
os.register_at_fork(after_in_child=_name_connections)
_url = make_url(os.environ["HARNESS_DATABASE_URL"])
_driver = "psycopg" if STACK.adapter == "psycopg" else "psycopg2"
engine = create_engine(
    _url.set(drivername=f"postgresql+{_driver}"),
    pool_size=APP_POOL,
    max_overflow=0,
    connect_args={"prepare_threshold": None} if _driver == "psycopg" else {},  # as any application behind a pooler
)
SessionLocal = sessionmaker(engine)


def _configure_adapter() -> dict[str, Any]:
    match STACK.adapter:
        case "sessions":
            return {"sessions": SessionLocal}
        case "django":
            return {"database": "django"}
        case "asyncpg":
            url = _url.set(drivername="postgresql+asyncpg")
            return {"sessions": async_sessionmaker(create_async_engine(url, connect_args=FOR_PGBOUNCER))}
    os.environ["HARNESS_DATABASE_URL"] = engine.url.render_as_string(hide_password=False)
    return {}


app = Celery("pairs", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue=URGENT, broker_connection_retry_on_startup=True, harness_relay_poll=0.25)
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=[case.name for case in CASES if case.level == "tracked"], **_configure_adapter())


@contextmanager
def transaction() -> Iterator[Any]:
    """Open a transaction as the application would, and yield what `enqueue` and `once` take."""
    if STACK.adapter == "django":
        from django.db import connection
        from django.db.transaction import atomic

        with atomic():
            yield connection
    else:
        with SessionLocal.begin() as session:
            yield session


def insert(session: Any, job_id: str, task: str, note: str) -> None:
    if STACK.adapter == "django":
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO ledger (job_id, task, note) VALUES (%s, %s, %s)", [job_id, task, note])
    else:
        values = {"id": job_id, "task": task, "note": note}
        session.execute(text("INSERT INTO ledger (job_id, task, note) VALUES (:id, :task, :note)"), values)


def write(session: Session | None, job_id: str, task: str, note: str) -> None:
    """Write an effect in the job's transaction or, if there is none, behind `once()`."""
    if session is not None:
        insert(session, job_id, task, note)
        return
    with transaction() as own:
        if harness.once(own, note):
            insert(own, job_id, task, note)


def nap(seconds: float) -> None:
    if STACK.adapter == "asyncpg" and in_greenlet():
        await_only(asyncio.sleep(seconds))
    else:
        time.sleep(seconds)


class Attempt:
    """One call of a case's handler. A tracked task has no `job`, and only an atomic job has a `session`."""

    def __init__(self, case: Case, session: Session | None, job: Job | None, note: str) -> None:
        self.case, self.session, self.job, self.note = case, session, job, note
        self.task, self.run = app.tasks[case.name], uuid4().hex
        self.id = job.id if job else self.task.request.id
        self.number = job.attempt if job else self.task.request.retries + 1
        self.has_ended = False

    def end(self, how: str) -> None:
        if not self.has_ended:
            self.has_ended = True
            journal.record(self.run, "end", how=how)

    @contextmanager
    def recorded(self) -> Iterator[None]:
        priority = (self.task.request.delivery_info or {}).get("priority")
        journal.record(self.run, "start", case=self.case.name, id=self.id, attempt=self.number, priority=priority)
        try:
            yield
        except BaseException as error:
            self.end(type(error).__name__.lstrip("_"))
            raise
        self.end("returned")

    def perform(self) -> None:
        case, job = self.case, self.job
        if job and case.event == "checkpoint" and job.state is None:
            write(self.session, self.id, case.name, "before checkpoint")
            wait(job.checkpoint(1))
        write(self.session, self.id, case.name, "effect")
        if self.session is not None and case.has("send_on_commit"):
            companion.delay(case.name, f"sent by {self.id}")
        is_retry = case.event in ("self_retry", "retry_later") and self.number == 1
        will_retry = is_retry or case.event == "cancel_waiting"  # which may not follow a commit()
        if self.session is not None and case.has("defer_commits") and STACK.adapter != "django" and not will_retry:
            self.session.commit()
        if job and case.has("status"):
            job.progress(1, 2)
        nap(WORK)
        self.act()

    def act(self) -> None:
        case, is_first = self.case, self.number == 1
        match case.event:
            case "error" | "checkpoint" if is_first:
                raise Down
            case "exhausted":
                raise Down
            case "outage" if not journal.is_set(f"up-{case.name}"):
                raise Down
            case "retry_later" if is_first:
                raise RetryLater(RETRY_AFTER, hold=rate(case) if case.has("limits/rate") else None)
            case "self_retry" if is_first:
                if self.job is None:  # Celery sends the retry before it raises, so the next run may start first
                    self.end("Retry")
                raise self.task.retry(countdown=RETRY_AFTER)
            case "not_ready" if journal.set_flag(f"ran-{self.note}"):
                raise NotReady("not yet")
            case "permanent" | "erase" | "replay" if not journal.is_set(f"fixed-{self.note}"):
                raise Permanent("refused")
            case "soft_timeout" if is_first:
                # This is how the pool enforces the limit. A real one would also hit other attempts on a busy machine.
                os.kill(os.getpid(), signal.SIGUSR1)
                self.wait_for("a signal")
            case "killed" if journal.set_flag(f"killed-{case.name}"):
                self.end("killed")
                os.kill(os.getpid(), signal.SIGKILL)
            case "cancel_waiting":
                raise RetryLater(3600)
            case "cancel_running":
                self.wait_for(f"cancelled-{self.id}")
            case "restart":
                self.wait_for("stopping")

    def wait_for(self, flag: str) -> None:
        deadline = time.monotonic() + 90
        while not journal.is_set(flag):
            assert time.monotonic() < deadline, f"waited in vain for {flag}"
            nap(0.05)
        if self.job and self.case.event == "cancel_running" and self.case.burst > 1:
            self.job.progress(2, 2)  # a lone job never checks, and must be stopped all the same


def handle(case: Case, session: Session | None, calls: list[tuple[Job | None, str]]) -> str:
    attempts = [Attempt(case, session, job, note) for job, note in calls]
    with ExitStack() as stack:
        for attempt in attempts:
            stack.enter_context(attempt.recorded())
        for attempt in attempts:
            attempt.perform()
    return case.name


async def handle_async(case: Case, session: AsyncSession, calls: list[tuple[Job | None, str]]) -> str:
    task = app.tasks[case.name]
    request = task.request

    def run(sync_session: Session) -> str:
        task.request_stack.push(request)  # Celery keeps one stack for each greenlet
        try:
            return handle(case, sync_session, calls)
        finally:
            task.request_stack.pop()

    return await session.run_sync(run)


def define(case: Case) -> None:
    def tracked(key: str, note: str) -> str:
        return handle(case, None, [(None, note)])

    def non_atomic(job: Job, key: str, note: str) -> str:
        return handle(case, None, [(job, note)])

    def atomic(session: Session, job: Job, key: str, note: str) -> str:
        return handle(case, session, [(job, note)])

    def batch(session: Session, notes: Batch[str]) -> str:
        return handle(case, session, list(zip(notes.jobs, notes, strict=True)))

    async def atomic_async(session: AsyncSession, job: Job, key: str, note: str) -> str:
        return await handle_async(case, session, [(job, note)])

    async def batch_async(session: AsyncSession, notes: Batch[str]) -> str:
        return await handle_async(case, session, list(zip(notes.jobs, notes, strict=True)))

    if case.level == "tracked":
        app.task(name=case.name)(tracked)
        return
    wait = tenacity.wait_fixed(case.backoff)
    policy = Policy(tenacity.stop_after_attempt(case.attempts), wait, not_ready_wait=wait, reason="tests do not wait")
    handler = non_atomic if case.level == "non_atomic" else batch if case.has("together/batch") else atomic
    register = harness.job(name=case.name, atomic=case.level == "atomic", policy=policy, **build_keywords(case))
    is_async = STACK.adapter == "asyncpg" and case.level == "atomic"
    register({atomic: atomic_async, batch: batch_async}[handler] if is_async else handler)


@harness.job(name="companion", atomic=False)
def companion(job: Job, case: str, note: str) -> None:
    """Stand before or after a case's job in a canvas."""
    write(None, job.id, case, note)


@app.task(name="fails")
def fails() -> None:
    raise Down


for each in CASES:
    define(each)
