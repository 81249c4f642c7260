"""An app whose jobs and plain task run until they are stopped."""

import os
import time

from celery import Celery
from sqlalchemy.orm import Session

from harness import Harness, Job

app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
harness = Harness(app, track=["mail"])


@harness.job(name="export", status=True)
def export(session: Session, job: Job) -> None:
    while True:
        job.progress(40, 100, "orders")
        time.sleep(0.05)


@harness.job(name="load", atomic=False, lock="upload:7")
def load(job: Job) -> None:
    while True:
        job.progress(1)
        time.sleep(0.05)


@harness.job(name="hang", lock="ledger")
def hang(session: Session) -> None:
    time.sleep(600)


@app.task(name="mail")
def mail() -> None:
    time.sleep(600)
