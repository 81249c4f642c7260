"""The worker's app. FAILURES_SIDE selects `harness`, or `plain` Celery with its recommended settings.

Both use the same handlers, each in one transaction. An effect is a row in `ledger`, and every delivery appends a byte
to the file FAILURES_DELIVERIES.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import json
import os
import signal
import sys
import time
import traceback
from dataclasses import dataclass
from typing import Any

import tenacity
from billiard.exceptions import SoftTimeLimitExceeded
from celery import Celery
from celery.exceptions import Ignore, Reject, TaskPredicate
from kombu import messaging
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from harness import Harness, Job, Policy, backoff
from harness.db.errors import is_unavailable
from harness.db.urls import with_driver
from harness.features.bundles import bundler as bundles
from harness.features.bundles.child import run_bundle

if sys.platform == "linux":
    # PR_SET_PDEATHSIG, so that an interrupted run leaves no worker behind.
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)

HARNESS = os.environ["FAILURES_SIDE"] == "harness"
SETTINGS = json.loads(os.environ.get("FAILURES_SETTINGS", "{}"))
URL: Any = SETTINGS.pop("broker_url", os.environ["BROKER_URL"])

app = Celery("failures")
app.conf.update(
    broker_url=URL,
    broker_connection_retry_on_startup=True,
    broker_transport_options={
        # Plain Celery needs it to outlast every job and outage. The short one only gives the harness more duplicates.
        "visibility_timeout": int(os.environ.get("FAILURES_VISIBILITY", "4" if HARNESS else "20")),
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
        "unacked_mutex_expire": 5,
    }
    if "redis" in os.environ["BROKER_URL"][:6]
    else {"confirm_publish": True},
    task_default_queue="jobs",
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=1,
    task_serializer="json",
    accept_content=["json"],
)
if results_url := os.environ.get("FAILURES_RESULTS_URL"):
    from tests.campaigns.failures import production

    production.install(app, results_url)
app.conf.update(SETTINGS)

if HARNESS:
    app.conf.update(
        harness_service="failures",
        harness_relay_poll=0.1,
        harness_watch="off",
        harness_fence_wait=3.0,
        harness_recount_lease=2.0,
        harness_busy_delay=0.5,
        harness_lease=4.0,
        harness_outage_hold=30.0,
    )
    harness = Harness(app)
    quick = Policy(
        stop=tenacity.stop_after_attempt(5),
        wait=backoff(base=0.05, cap=0.5),
        not_ready_wait=backoff(base=0.5, cap=1),
        reason="the table is short",
    )
else:
    engine = create_engine(with_driver(os.environ["HARNESS_DATABASE_URL"]), pool_pre_ping=True)


@dataclass(frozen=True)
class PlainJob:
    id: str
    task: str
    attempt: int


def job(name: str, **options: Any) -> Any:
    """Register a handler `(session, job, …)` on either side."""

    def register(function: Any) -> Any:
        if HARNESS:
            return harness.job(name=name, policy=quick, **options)(function)

        def plain(self: Any, *args: Any, **kwargs: Any) -> Any:
            try:
                with Session(engine) as session, session.begin():
                    described = PlainJob(self.request.id, self.name, self.request.retries + 1)
                    return function(session, described, *args, **kwargs)
            except TaskPredicate:  # Retry, Reject, Ignore
                raise
            except Exception as error:
                # The harness's allowance: 30 seconds for an outage, otherwise five attempts.
                countdown, retries = (2, 15) if is_unavailable(error) else (0.2, 4)
                raise self.retry(exc=error, countdown=countdown, max_retries=retries) from error

        return app.task(name=name, bind=True, **options)(plain)

    return register


def effect(session: Session, job: Any) -> None:
    session.execute(text("INSERT INTO ledger (job_id, task) VALUES (:id, :task)"), {"id": job.id, "task": job.task})


def count_deliveries() -> None:
    """Count the broker's deliveries to this worker, before they are decoded."""
    usual = messaging.Consumer._receive_callback
    file = os.open(os.environ["FAILURES_DELIVERIES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def receive(self: Any, message: Any) -> Any:
        if "jobs" in {queue.name.split("@")[0] for queue in self.queues}:
            os.write(file, b".")
        return usual(self, message)

    messaging.Consumer._receive_callback = receive


count_deliveries()


@job("credit")
def credit(session: Session, job: Job, points: int = 1, pause: float = 0.0) -> int:
    effect(session, job)
    time.sleep(pause)
    return points


@job("other")
def other(session: Session, job: Job) -> None:
    effect(session, job)


@job("echo")
def echo(session: Session, job: Job, **anything: object) -> None:
    effect(session, job)


def is_first_time(marker: str) -> bool:
    """Return True once per marker file. An attempt number would not do: Celery does not count redeliveries."""
    with contextlib.suppress(FileExistsError):
        os.close(os.open(marker, os.O_CREAT | os.O_EXCL))
        return True
    return False


calls = itertools.count()


@job("short", time_limit=5)
def short(session: Session, job: Job, how: str, marker: str) -> None:
    """Inject one fault, after the process has run some jobs and, on the harness, inside a bundle."""
    effect(session, job)
    is_bundled = any(frame.f_code is run_bundle.__code__ for frame, _ in traceback.walk_stack(sys._getframe()))
    if next(calls) < 20 or is_bundled != HARNESS or not is_first_time(marker):
        return
    match how:
        case "raise":
            raise ValueError("once")
        case "disconnect":
            session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))
        case "hang":
            time.sleep(30)
        case "quit":
            os.kill(os.getppid(), signal.SIGQUIT)
            time.sleep(3)
        case _:
            die(how)


@job("dies")
def dies(session: Session, job: Job, how: str, marker: str = "", pause: float = 0.0) -> None:
    """Die after `pause` seconds on every delivery or, with a marker, on the first."""
    effect(session, job)
    time.sleep(pause)
    if not marker or is_first_time(marker):
        die(how)


def die(how: str) -> None:
    if how == "segfault":
        ctypes.string_at(0)
    if how == "os_exit":
        os._exit(0)
    if how == "worker":
        os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@job("hangs", time_limit=1)
def hangs(session: Session, job: Job, where: str) -> None:
    effect(session, job)
    if where == "database":
        session.execute(text("SELECT pg_sleep(30)"))
    ctypes.CDLL(None).sleep(30) if where == "c" else time.sleep(30)


@job("soft", soft_time_limit=1, time_limit=30)
def soft(session: Session, job: Job, swallow: bool) -> None:
    effect(session, job)
    try:
        time.sleep(3)
    except SoftTimeLimitExceeded:
        if not swallow:
            raise


@job("raises")
def raises(session: Session, job: Job, what: str) -> None:
    effect(session, job)
    raise made(what)


def made(what: str) -> BaseException:
    class Local(Exception):
        def __reduce__(self) -> str:
            raise TypeError("cannot pickle")

    kinds: dict[str, BaseException] = {
        "error": ValueError("no"),
        "unpicklable": Local("x"),
        "group": ExceptionGroup("both", [ValueError("a"), TypeError("b")]),
        "base": BaseException("bare"),
        "system_exit": SystemExit(3),
        "interrupt": KeyboardInterrupt(),
        "generator_exit": GeneratorExit(),
        "recursion": RecursionError(),
        "memory": MemoryError(),
        "reject": Reject("no", requeue=False),
        "ignore": Ignore(),
    }
    return kinds[what]


@job("once")
def once(session: Session, job: Job, note: str) -> None:
    """Fail the first attempt only, using the file `note` as a marker."""
    effect(session, job)
    if is_first_time(note):
        raise ValueError("the first try fails")


@job("retries")
def retries(session: Session, job: Job) -> None:
    effect(session, job)
    if job.attempt == 1:
        app.tasks["retries"].retry(countdown=0.5)


@job("returns_object")
def returns_object(session: Session, job: Job) -> object:
    effect(session, job)
    return object()


@job("sql")
def sql(session: Session, job: Job, statement: str, pause: float = 0.0) -> None:
    effect(session, job)
    session.execute(text(statement))
    time.sleep(pause)
    session.execute(text("SELECT 1"))


@job("grows")
def grows(session: Session, job: Job, megabytes: int) -> int:
    effect(session, job)
    return len(bytearray(megabytes << 20))


@app.task(name="no_job")
def no_job(*args: Any, **kwargs: Any) -> None:
    """A plain Celery task."""


if os.environ.get("FAILURES_BUNDLES"):
    # On a loaded machine no job looks short enough for a bundle. Time limits and recovery do not depend on this.
    bundles.BUDGET = 1.0

if os.environ.get("FAILURES_HOOKS"):
    from tests.campaigns.failures import hooks

    hooks.install(app)

if os.environ.get("FAILURES_SECOND_APP") and HARNESS:
    # A second app with its own harness. It is created last, so it becomes Celery's current app.
    second = Celery("second", broker="memory://")
    Harness(second, database_url="postgresql://nobody@127.0.0.1:1/nothing")

if skew := os.environ.get("FAILURES_CLOCK"):
    from tests.campaigns.failures.clock import skew_clock

    skew_clock(float(skew))

sys.setrecursionlimit(3000)
