"""The campaign's app. Earlier releases run it too, so it imports nothing from the tests.

It tells the proxy which connection is about to commit: the process that renames the file `armed/NAME` to `ports/PORT`
has the next request on that port silenced. It also touches `seen/NAME` after each commit.
"""

import os
import socket
import threading
from contextlib import closing, suppress
from pathlib import Path

import psycopg2
import tenacity
from celery import Celery
from sqlalchemy import Pool, event, text
from sqlalchemy.orm import Session

from harness import Harness, Job, Policy, backoff
from harness.core import failpoints

FOLDER = Path(os.environ["SILENCE_FOLDER"])
RECORD = "INSERT INTO ledger (job_id, task, note) VALUES ({}, {}, {})"

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", harness_run_lease=float(os.environ["SILENCE_LEASE"]), harness_alert_every=1)
harness = Harness(app, database_url=os.environ["HARNESS_DATABASE_URL"], service="tests", track=["early", "late"])
quick = Policy(stop=tenacity.stop_after_attempt(3), wait=backoff(base=0.05, cap=0.1), reason="tests do not wait")


def record(task):
    with closing(psycopg2.connect(os.environ["DIRECT_URL"].replace("+psycopg2", ""))) as connection:
        connection.cursor().execute(RECORD.format("%s", "%s", "''"), (task.request.id, task.name))
        connection.commit()


app.task(name="early", bind=True)(record)
app.task(name="late", bind=True, acks_late=True)(record)


@harness.job(name="job", policy=quick)
def job(session: Session, job: Job, failures: int = 0) -> None:
    values = {"id": job.id, "attempt": str(job.attempt)}
    session.execute(text(RECORD.format(":id", "'job'", ":attempt")), values)
    if job.attempt <= failures:
        raise ValueError("as planned")


_thread = threading.local()


def _report(name: str) -> None:
    if (FOLDER / "armed" / name).exists():
        with suppress(OSError), socket.socket(fileno=os.dup(_thread.raw.fileno())) as duplicate:
            (FOLDER / "armed" / name).rename(FOLDER / "ports" / str(duplicate.getsockname()[1]))


@event.listens_for(Pool, "checkout")
def _on_checkout(raw, *_):
    _thread.raw = raw
    if name := vars(_thread).pop("pending", None):
        _report(name)


@event.listens_for(Pool, "checkin")
def _on_checkin(*_):
    _thread.raw = None


def _watch(point: str, job_id: str) -> None:
    name, _, step = point.rpartition(" ")
    if name and step == "committed":
        (FOLDER / "seen" / name).touch()
    elif name and step == "written":
        if getattr(_thread, "raw", None) is None:  # a transaction of one statement, which has yet to connect
            _thread.pending = name
        else:
            _report(name)


failpoints.watcher = _watch
