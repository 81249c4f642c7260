"""An app whose database is chosen by SETUP. JOBS gives it a job, `early` on import or `late` as the worker starts."""

import json
import os

from celery import Celery, signals
from kombu import Queue
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from harness import Harness
from harness.core.errors import ConfigError

URL = os.environ.pop("HARNESS_DATABASE_URL")
SETUP = os.environ["SETUP"]
if SETUP == "django":
    from django.conf import settings

    settings.configure(DATABASES={})
SETUPS = {
    "nothing": {},
    "django": {"database": "django"},
    "sqlite": {"sessions": sessionmaker(create_engine("sqlite://"))},
    "postgresql": {"database_url": URL},
    "late": {},
}

app = Celery("sandbox", broker=os.environ["BROKER_URL"], backend=f"file://{os.environ['FOLDER']}")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
if arguments := os.environ.get("QUEUE_ARGUMENTS"):
    app.conf.task_queues = [Queue("jobs", routing_key="jobs", queue_arguments=json.loads(arguments))]
harness = Harness(app, track=["*"], **SETUPS[SETUP])


@app.task(name="add")
def add(*numbers):
    return sum(numbers)


@app.task(name="divide")
def divide():
    return 1 / 0


@app.task(name="use_harness")
def use_harness():
    """Return the error of each call that needs the database."""
    errors = []
    for call in (lambda: harness.once("step"), lambda: harness.enqueue(add.s()), lambda: harness.status("id")):
        try:
            call()
        except ConfigError as error:
            errors.append(str(error))
    return errors


@app.task(name="send_job")
def send_job():
    app.tasks["pay"].apply_async(task_id="sent")


def pay():
    return "paid"


if os.environ.get("JOBS") == "early":
    harness.job(name="pay")(pay)


@signals.worker_init.connect
def set_up(**_):
    if os.environ.get("JOBS") == "late":
        harness.job(name="pay")(pay)
    if SETUP == "late":
        app.conf.harness_database_url = URL
