"""An application with tracked tasks and checkpoints, which runs unchanged on 0.2.0 and later."""

import os
import time

import shop
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job

WRITE = text("INSERT INTO effects (job_id) VALUES (:id)")
IS_FIXED = text("SELECT count(*) FROM fixed")


def build(database_url, broker_url):
    app = Celery("shop", broker=broker_url, set_as_current=False)
    app.conf.update(task_default_queue="shop", worker_enable_remote_control=False)
    settings = {"processed_ttl": shop.CENTURY, "relay_poll": 0.1, "sentry": False, "track_timeout": 2}
    harness = Harness(app, database_url=database_url, track=["plain.*"], **settings)

    @app.task(name="plain.step", shared=False, bind=True)
    def step(self, problem=""):
        with harness.database.begin() as session:
            if not problem or session.scalar(IS_FIXED):
                session.execute(WRITE, {"id": self.request.id})
                return
        if problem == "hangs":
            time.sleep(3600)
        raise ValueError("not fixed yet")

    @harness.job(name="resumes", shared=False, policy=shop.HOURLY)
    def resumes(session: Session, job: Job):
        if job.state is None:
            job.checkpoint({"page": 2})
            raise TimeoutError("after the first page")
        session.execute(WRITE, {"id": f"{job.id} at page {job.state['page']}"})

    return harness


def __getattr__(name):
    """Build the app for `celery -A plain_shop:app`."""
    if name != "app":
        raise AttributeError(name)
    globals()["app"] = build(os.environ["HARNESS_DATABASE_URL"], os.environ["CELERY_BROKER_URL"]).app
    return globals()["app"]
