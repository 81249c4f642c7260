"""Ordinary application code that must neither lose a job nor run it twice. Uses only the released API."""

import os
import threading
import time
from contextlib import suppress

from celery import Celery
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness import Batch, Harness, Job


def on_begin(session, tenant):
    if tenant:
        session.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant})


app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", worker_prefetch_multiplier=64)
harness = Harness(app, on_begin=on_begin, watch="off")
seven = threading.Barrier(7)


def write(session, job_id, note):
    sql = (
        "INSERT INTO ledger (job_id, task, note) VALUES (:id, coalesce(current_setting('app.tenant', true), ''), :note)"
    )
    session.execute(text(sql), {"id": job_id, "note": note})


@harness.job(name="blocks")
def blocks(session: Session, note: str):
    time.sleep(1)


@harness.job(name="listener_swallows")
def listener_swallows(session: Session, job: Job, note: str):
    @event.listens_for(session, "before_commit")
    def audit(session):
        with suppress(Exception):
            session.execute(text("INSERT INTO missing VALUES (1)"))

    write(session, job.id, note)


@harness.job(name="listener_raises")
def listener_raises(session: Session, job: Job, note: str):
    event.listen(session, "after_commit", lambda session: {}["after the commit"])


@harness.job(name="inner")
def inner(session: Session, job_id: str):
    write(session, job_id, "inner")


@harness.job(name="nests")
def nests(session: Session, job: Job, note: str):
    inner.apply((job.id,), task_id=f"{job.id}-inner", throw=True)
    with harness.database.engine.connect() as connection:
        connection.scalar(text("SELECT nextval('calls')"))
    write(session, job.id, note)


@harness.job(name="together", together=50)
def together(session: Session, job: Job, note: str):
    write(session, job.id, note)


@harness.job(name="batch")
def batch(session: Session, notes: Batch[str]):
    for job, note in zip(notes.jobs, notes, strict=True):
        write(session, job.id, note)


@harness.job(name="selects_into", retry=())
def selects_into(session: Session, job: Job, note: str):
    session.execute(text("SELECT 1 INTO TEMP scratch"))
    write(session, job.id, note)


@harness.job(name="meets", retry=())
def meets(session: Session, job: Job, note: str):
    seven.wait(20)
    write(session, job.id, note)


@harness.job(name="pauses", together=50, soft_time_limit=2)
def pauses(session: Session, job: Job, note: str):
    time.sleep(float(note or 0))
    write(session, job.id, note)
