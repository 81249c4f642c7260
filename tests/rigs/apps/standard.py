"""The default app of test workers, with jobs that reproduce production failures.

It reads BROKER_URL, HARNESS_DATABASE_URL and TEST_SETTINGS (JSON overrides) from the environment. Each job records its
effect as a row in `ledger`.
"""

import json
import os
import signal
import time

import tenacity
from celery import Celery, shared_task
from pydantic import PositiveInt
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Job, JobTask, NotReady, Permanent, Policy, RetryLater, backoff
from harness.testing import failpoints
from tests.rigs.apps.adapters import create_harness, get_adapter

REDIS = os.environ["BROKER_URL"].startswith("redis")
app = Celery("tests")
app.conf.update(
    broker_url=os.environ["BROKER_URL"],
    broker_connection_retry_on_startup=True,
    # A worker that is killed while it looks for unacknowledged messages holds kombu's mutex for 300 s by default.
    broker_transport_options={
        "visibility_timeout": int(os.environ.get("TEST_VISIBILITY_TIMEOUT", "4")),
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
        "unacked_mutex_expire": 5,
    }
    if REDIS
    else {},
    task_default_queue="jobs",
    worker_prefetch_multiplier=1,
    worker_send_task_events=True,
    harness_relay_poll=0.25,  # faster polling costs too much CPU
    harness_watch="off",
    harness_fence_wait=3.0,
    harness_recount_lease=2.0,
    harness_busy_delay=0.5,
    harness_lease=5.0,
    harness_outage_hold=30.0,
)
app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))
harness = create_harness(app, service=os.environ.get("TEST_SERVICE", "tests"))
quick = Policy(stop=tenacity.stop_after_attempt(5), wait=backoff(base=0.05, cap=0.5), reason="tests do not wait")
once = Policy(stop=tenacity.stop_after_attempt(1), reason="tests")


def effect(session: Session, job: Job, note: str = "") -> None:
    if get_adapter() == "django":
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO ledger (job_id, task, note) VALUES (%s, %s, %s)", [job.id, job.task, note])
        return
    session.execute(
        text("INSERT INTO ledger (job_id, task, note) VALUES (:id, :task, :note)"),
        {"id": job.id, "task": job.task, "note": note},
    )


@harness.job(name="credit", policy=quick)
def credit(session: Session, job: Job, points: PositiveInt = 1, pause: float = 0.0) -> int:
    effect(session, job, str(points))
    time.sleep(pause)
    return points


@harness.job(name="fails", policy=quick)
def fails(session: Session, job: Job) -> None:
    effect(session, job)
    raise ValueError(f"try {job.attempt} failed")


@harness.job(name="fails_until", policy=quick)
def fails_until(session: Session, job: Job, good: int) -> None:
    effect(session, job)
    if job.attempt < good:
        raise ValueError(f"try {job.attempt} failed")


@harness.job(name="last_try", policy=once)
def last_try(session: Session, job: Job, switch: str) -> None:
    """Fail the only attempt of the first delivery. Later deliveries succeed."""
    effect(session, job)
    try:
        os.close(os.open(switch, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return
    raise ValueError("the first copy fails")


@harness.job(name="kills_child", policy=quick)
def kills_child(session: Session, job: Job, times: int = 99, pause: float = 0.0) -> None:
    effect(session, job)
    time.sleep(pause)
    if job.attempt <= times:
        os.kill(os.getpid(), signal.SIGKILL)


@harness.job(name="sleeps", policy=quick, time_limit=1)
def sleeps(session: Session, job: Job, where: str) -> None:
    effect(session, job)
    if where == "database":
        session.execute(text("SELECT pg_sleep(60)"))
    time.sleep(60)


@harness.job(name="soft", policy=once, soft_time_limit=1, time_limit=20)
def soft(session: Session, job: Job) -> None:
    effect(session, job)
    time.sleep(15)


@harness.job(name="permanent")
def permanent(session: Session, job: Job) -> None:
    effect(session, job)
    raise Permanent("this can never work")


@harness.job(name="returns_unserialisable", policy=quick)
def returns_unserialisable(session: Session, job: Job) -> object:
    effect(session, job)
    return object()


@harness.job(name="not_ready", policy=quick)
def not_ready(session: Session, job: Job) -> None:
    raise NotReady("not yet")


@harness.job(name="later", policy=quick)
def later(session: Session, job: Job, delay: float = 0.2) -> None:
    effect(session, job)
    if job.attempt == 1:
        raise RetryLater(delay, "once more")


@harness.job(name="kills_connection", policy=quick)
def kills_connection(session: Session, job: Job, times: int = 99) -> None:
    """Terminate the job's own database connection, as an out-of-memory kill would."""
    effect(session, job, f"try {job.attempt}, delivery {job.deliveries}")
    if job.deliveries <= times:
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))


@harness.job(name="echo", policy=once)
def echo(session: Session, job: Job, **anything: object) -> None:
    effect(session, job)
    raise Permanent("kept for its payload")


@shared_task(base=JobTask, name="shared")
def shared(session: Session, job: Job, n: int) -> None:
    effect(session, job, str(n))


@app.task(name="plain")
def plain(n: int) -> int:
    return n + 1


if os.environ.get("OBSERVED"):
    from tests.rigs.apps import observed

    observed.install(app, harness)

if os.environ.get("AROUND"):
    from tests.jobs import around_jobs

    around_jobs.install(app, harness)

if os.environ.get("TOLD"):
    from tests.rigs.apps import recorded_hooks

    recorded_hooks.install(app, harness)

if os.environ.get("TRACED"):
    from tests.observe import traced

    traced.install(app, harness)

if os.environ.get("CANVAS"):
    from tests.canvas import canvas_jobs

    canvas_jobs.install(app, harness)

if "DECLARED" in os.environ:
    from tests.jobs import declared

    declared.install(harness)

if os.environ.get(failpoints.VARIABLE):
    failpoints.install()


if os.environ.get("TEST_KOMBUS_FETCH"):  # known bad
    from harness.brokers import redis

    redis.RedisChannel.atomic_fetch = False


if os.environ.get("TEST_NEW_RELEASE"):

    @harness.job(name="new", consumer="new-stable-name", policy=quick)
    def new(session: Session, job: Job) -> None:
        effect(session, job)


if os.environ.get("ODD_JOBS"):
    from tests.rigs.apps import odd_jobs  # noqa: F401
