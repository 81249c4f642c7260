"""An application with only plain tasks, and the README's line."""

import os
import time
from pathlib import Path

from celery import Celery
from celery.schedules import crontab

from harness import Harness
from harness.features.history import recorder
from harness.ops.alerts import missed
from harness.worker import bootsteps
from harness.worker.reporting import activity


def create_app(broker, database, folder):
    app = Celery("shop", broker=broker, backend=f"file://{folder}", set_as_current=False)
    app.conf.update(task_default_queue="jobs", result_expires=None)
    app.conf.beat_schedule = {
        "nightly": {"task": "shop.close_books", "schedule": crontab(hour=3, minute=0)},
        "poll": {"task": "shop.poll_bank", "schedule": 5.0},
    }
    harness = Harness(app, database_url=database, track=["*"], history="ids", sentry=False)

    def succeed(*previous, order_id=None): ...

    def fail():
        raise ValueError("the books do not balance")

    def wait(*previous, order_id=None):
        while not Path(folder, "go").exists():
            time.sleep(0.1)

    def retry(self, order_id):
        raise self.retry(countdown=3000 if self.request.retries else 0, exc=ConnectionError("no answer"))

    for name in ("send_mail", "remind", "thumbnail", "resize", "reserve", "ship", "summarize"):
        app.task(name=f"shop.{name}", shared=False)(succeed)
    for name, body in {"close_books": fail, "poll_bank": fail, "pack": wait}.items():
        app.task(name=f"shop.{name}", shared=False)(body)
    app.task(name="shop.charge", bind=True, shared=False)(retry)
    app.conf.task_routes = {"shop.thumbnail": "images", "shop.resize": "images"}
    return harness


if "FOLDER" in os.environ:  # in a worker
    recorder.FLUSH_INTERVAL = activity.REPORT_EVERY = bootsteps.PUBLISH_EVERY = 0.5
    missed.MIN_MARGIN = 5.0
    app = create_app(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], os.environ["FOLDER"]).app
    app.set_default()
    app.set_current()
