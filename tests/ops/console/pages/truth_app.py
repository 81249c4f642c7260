"""An application with the README's setup, whose jobs and tasks fail, hang or wait on request."""

import os
import time

from celery import Celery

from harness import Harness, Permanent
from harness.features.history import recorder
from harness.worker import bootsteps
from harness.worker.reporting import activity


def create_app(broker, database):
    app = Celery("shop", broker=broker, set_as_current=False)
    app.conf.task_default_queue = "jobs"
    harness = Harness(app, database_url=database, track=["*"], history="ids", sentry=False)

    @harness.job(name="charge", shared=False)
    def charge(*previous: object, order_id: int, url: str = "") -> None:
        if order_id < 0:
            raise Permanent(f"no order {order_id}")

    @app.task(name="mail", shared=False)
    def mail(order_id=None): ...

    @app.task(name="hang", shared=False)
    def hang():
        time.sleep(600)

    return harness


if "TRUTH_APP" in os.environ:  # in a worker
    recorder.FLUSH_INTERVAL = activity.REPORT_EVERY = bootsteps.PUBLISH_EVERY = 0.5
    app = create_app(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"]).app
    app.set_default()
    app.set_current()
