"""Jobs that describe the value they receive in `ledger`, under a label. Released code imports this too."""

import os
from typing import Any

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Batch, Harness, Job, Permanent, RetryLater, Unique
from tests.jobs.payloads.cases import CASES, Order, Patch, Update, describe


def record(session, label, value):
    statement = text("INSERT INTO ledger (job_id, note) VALUES (:label, :note)")
    session.execute(statement, {"label": label, "note": describe(value)})


def define_case(harness, name, hint, sample):
    def job(function):
        return harness.job(name=f"{name}.{function.__name__}", shared=False)(function)

    @job
    def take(session: Session, job: Job, value: hint, label: str = f"{name} map") -> hint:
        if label.endswith("retry") and job.attempt == 1:
            raise RetryLater(0)
        if label.endswith("dead") and not session.scalar(text("SELECT 1 FROM ledger WHERE task = :t"), {"t": label}):
            raise Permanent("not yet")
        record(session, label, value)
        return value

    @job
    def make() -> hint:
        return sample

    @job
    def collect(session: Session, values: list[hint | None], label: str):
        record(session, label, values[0])

    @job
    def batch(session: Session, values: Batch[hint]):
        for value, each in zip(values, values.jobs, strict=True):
            record(session, each.id, value)

    @harness.job(name=f"{name}.change", shared=False, bind=True, atomic=False)
    def change(self, label: str, value: hint = None):
        if not self.request.retries:
            raise self.retry(args=(label, sample), countdown=0)
        with harness.database.begin() as session:
            record(session, label, value)


def build(broker, database, backend=None, cases=CASES):
    app = Celery("payloads", broker=broker, backend=backend, set_as_current=False)
    app.conf.update(harness_relay_poll=0.1, harness_watch="off", result_chord_retry_interval=0.2)
    app.conf.accept_content = ["json", "yaml", "msgpack"]
    harness = Harness(app, service="tests", database_url=database)
    for name in cases:
        define_case(harness, name, *CASES[name])

    @app.task(name="plain", shared=False)
    def plain(): ...

    @harness.job(name="untyped", shared=False)
    def untyped(session: Session, value: Any, label: str):
        record(session, label, value)

    @harness.job(name="order", shared=False)
    def order(session: Session, job: Job, order: Order, attempts: int = 1):
        with harness.database.begin() as other:
            record(other, f"{job.id} attempt", order.id)
        if job.attempt < attempts:
            raise RetryLater(0)
        record(session, job.id, order.id)

    @harness.job(name="unique", shared=False, unique=Unique(debounce=600))
    def unique(update: Update): ...

    @harness.job(name="unique_patch", shared=False, unique=Unique(), permanent=(AttributeError,))
    def unique_patch(patch: Patch): ...

    return harness


if backend := os.environ.get("PAYLOADS_BACKEND"):
    app = build(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], backend).app
    app.set_default()

    @app.task(name="foreign", bind=True, shared=False)
    def foreign(self, rows):
        """Only the worker has this task, so the producer cannot tell that it is not a job."""
        if not self.request.retries:
            raise self.retry(countdown=0)
        app.tasks["untyped"].delay(len(rows), "foreign")
