"""Tracked tasks and a job, which write their own ledger and run until they are released."""

import json
import os
import time
from pathlib import Path

from celery import Celery, current_task
from sqlalchemy.orm import Session

from harness import Harness
from harness.features.history import recorder
from harness.worker import bootsteps
from harness.worker.reporting import activity


def create_app(broker, database, folder, history):
    app = Celery("shop", broker=broker, set_as_current=False)
    app.conf.update(task_default_queue="jobs", broker_transport_options={"heartbeat_timeout": 4})
    harness = Harness(app, database_url=database, track=["*"], track_timeout=4, history=history, sentry=False)

    def note(event):
        with Path(folder, "ledger").open("a") as ledger:
            ledger.write(json.dumps([current_task.request.id, event, current_task.request.hostname]) + "\n")

    @app.task(name="shop.mail", shared=False)
    def mail(order_id, outcome="return"):
        note("started")
        while not Path(folder, f"go-{order_id}").exists():
            time.sleep(0.05)
        note("finished")
        if outcome == "raise":
            raise KeyError("currency")
        if outcome == "retry":
            raise current_task.retry(countdown=3000)

    @harness.job(name="shop.charge", shared=False)
    def charge(session: Session, order_id: int) -> None:
        mail.run(order_id)

    return harness


if "FOLDER" in os.environ:  # in a worker or a command
    recorder.FLUSH_INTERVAL = activity.REPORT_EVERY = bootsteps.PUBLISH_EVERY = 0.5
    given = [os.environ[name] for name in ("BROKER_URL", "HARNESS_DATABASE_URL", "FOLDER")]
    app = create_app(*given, os.environ["HISTORY"] or False).app
    app.set_default()
    app.set_current()
