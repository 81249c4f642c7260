"""Jobs whose validator edits the sent dictionaries in place. Each notes what it receives in `ledger`."""

import os

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Attached, Batch, Harness, Job, Permanent, RetryLater, Unique
from tests.jobs.payloads.editing import Charge


def record(session, label, charges):
    (charge,) = charges
    statement = text("INSERT INTO ledger (job_id, note) VALUES (:label, :note)")
    session.execute(statement, {"label": label, "note": f"{charge.amount} {charge.name} {charge.tenant}"})


def build(broker, database):
    app = Celery("editing", broker=broker, set_as_current=False)
    app.conf.update(harness_relay_poll=0.1, harness_watch="off")
    harness = Harness(app, service="tests", database_url=database)

    @harness.job(name="take", shared=False)
    def take(session: Session, job: Job, charges: list[Charge], label: str):
        if label.endswith("retry") and job.attempt == 1:
            raise RetryLater(0)
        if label.endswith("dead") and not session.scalar(text("SELECT 1 FROM ledger WHERE task = :t"), {"t": label}):
            raise Permanent("not yet")
        record(session, label, charges)

    for option, value in {"unique": Unique(), "lock": "charge:{label}", "together": 10}.items():

        @harness.job(name=option, shared=False, **{option: value})
        def with_option(session: Session, charges: list[Charge], label: str):
            record(session, label, charges)

    @harness.job(name="attached", shared=False)
    def attached(session: Session, charges: Attached[list[Charge]], label: str):
        record(session, label, charges.read())

    @harness.job(name="batch", shared=False)
    def batch(session: Session, values: Batch[list[Charge]]):
        for charges, each in zip(values, values.jobs, strict=True):
            record(session, each.id, charges)

    @harness.job(name="start", shared=False)
    def start(): ...

    return harness


if os.environ.get("EDITING_WORKER"):
    app = build(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"]).app
    app.set_default()
