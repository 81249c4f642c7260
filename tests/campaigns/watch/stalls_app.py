"""An app with healthy and stalling work. It shortens the alerts' intervals and margins from minutes to seconds."""

import os
import time
from pathlib import Path

from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from harness import Harness, Job, Limit
from harness.ops.alerts import alerter, hung, missed
from harness.worker.reporting import activity

#: The seconds that stand for each margin. A report can be three seconds old, even on an idle machine.
MARGIN = float(os.environ.get("STALLS_MARGIN", "12"))
FOLDER = Path(os.environ["STALLS_FOLDER"])
hung.MIN_IDLE = missed.MIN_MARGIN = MARGIN
alerter.EVALUATE_EVERY = activity.REPORT_EVERY = 1.0

app = Celery("stalls", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", worker_prefetch_multiplier=1)
app.conf.beat_schedule = {
    f"{task}-{queue}": {"task": task, "schedule": 3.0, "options": {"queue": queue}}
    for task in ("tick", "plain.tick")
    for queue in ("jobs", "reports")
}
app.conf.beat_schedule["paused"] = {"task": "held", "schedule": 3.0}
harness = Harness(
    app,
    track=["plain.*"],
    sentry=False,
    alert_unattended=MARGIN,
    alerts=[{"type": "webhook", "url": os.environ["STALLS_WEBHOOK"]}],
)


def wait_for(gate, each=lambda number: None):
    number = 0
    while gate and not (FOLDER / gate).exists():
        each(number := number + 1)
        time.sleep(0.5)


@harness.job(name="tick")
def tick(session: Session) -> None: ...


@harness.job(name="held")
def held(session: Session) -> None: ...


@harness.job(name="limited", limits=[Limit("api", concurrency=1, rate="2/s")])
def limited(session: Session) -> None: ...


@harness.job(name="silent")
def silent(session: Session, gate: str = "") -> None:
    wait_for(gate)


@harness.job(name="sync", atomic=False, lock="account:7")
def sync(gate: str = "") -> None:
    wait_for(gate)


@harness.job(name="export", status=True)
def export(session: Session, job: Job, gate: str = "") -> None:
    wait_for(gate, job.progress)


@harness.job(name="backfill")
def backfill(session: Session, job: Job, gate: str = "") -> None:
    wait_for(gate, job.checkpoint)


@app.task(name="plain.tick")
def plain_tick() -> None: ...


@app.task(name="plain.silent")
def plain_silent(gate: str = "") -> None:
    wait_for(gate)


@app.task(name="plain.import")
def plain_import(gate: str = "") -> None:
    engine = create_engine(os.environ["HARNESS_DATABASE_URL"], poolclass=NullPool)

    def step(number):
        with engine.begin() as connection:
            harness.once(connection, f"row:{number}")

    wait_for(gate, step)
