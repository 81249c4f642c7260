"""An app whose jobs and tracked task hang in a chosen way. Each writes its process ID to a file in `FOLDER` first."""

import asyncio
import ctypes
import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery, current_task
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, Limit

app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", **json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["tracked"])
ONE = Limit("one", concurrency=1)


def hang(how: str) -> None:
    """Return when the job's file is deleted, unless `how` is "no", or "c", which never returns."""
    if how == "no":
        return
    if how == "deaf":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    secret = "hunter2"  # noqa: F841  # a value that no stack may show
    gate = Path(os.environ["FOLDER"], current_task.request.id)
    gate.write_text(str(os.getpid()))
    if how in ("c", "c_without_gil"):
        block_in_c(ctypes.PyDLL(None) if how == "c" else ctypes.CDLL(None))
    try:
        while gate.exists():
            with suppress(*[SystemExit] * (how == "stubborn")):
                time.sleep(0.02)
    finally:
        gate.with_suffix(".cleaned").touch()


def block_in_c(libc: ctypes.CDLL) -> None:
    """Deadlock on a mutex, which no signal interrupts."""
    mutex = ctypes.create_string_buffer(64)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def write(session: Session) -> None:
    session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": current_task.request.id})


@harness.job(name="atomic", limits=[ONE])
def atomic(session: Session, how: str) -> None:
    write(session)
    hang(how)
    if how == "sql":
        session.execute(text("SELECT pg_sleep(600)"))


@harness.job(name="default")
def default(session: Session, how: str) -> None:
    write(session)
    hang(how)


@harness.job(name="together", together=10)
def together(session: Session, how: str) -> None:
    write(session)
    hang(how)


@harness.job(name="watched", status=True, limits=[ONE])
def watched(session: Session, how: str) -> dict[str, str]:
    write(session)
    hang(how)
    return {"file": "orders.csv", "api_token": "hunter2"}


@harness.job(name="own_commits", atomic=False, limits=[ONE])
def own_commits(how: str) -> None:
    hang(how)


@harness.job(name="external", effects="external", time_limit=600, limits=[ONE])
def external(session: Session, how: str) -> None:
    write(session)
    hang(how)
    if how == "sql":
        session.execute(text("SELECT pg_sleep(600)"))


@harness.job(name="committed")
def committed(session: Session, job: Job, how: str) -> None:
    write(session)
    job.commit()
    hang(how)


async def call_bank() -> None:
    await asyncio.Event().wait()


@harness.job(name="awaits", atomic=False)
async def awaits(how: str) -> None:
    Path(os.environ["FOLDER"], current_task.request.id).write_text(str(os.getpid()))
    await call_bank()


@app.task(name="tracked")
def tracked(how: str) -> None:
    hang(how)


# A worker rejects the jobs that its pool cannot run.
_ATOMIC = ("atomic", "default", "together", "watched", "committed")
for name in {"prefork": (), "gevent": (*_ATOMIC, "external")}.get(os.environ["POOL"], ("external",)):
    app.tasks.unregister(name)
