"""A shop that records its history: tracked tasks, a job, and arguments with secrets."""

import gc
import json
import os
import sys

from celery import Celery
from celery.worker.control import inspect_command
from celery.worker.request import Request
from pydantic import BaseModel, SecretStr

from harness import Harness
from harness.features.history import recorder
from tests.rigs.apps import patient_bundles  # noqa: F401

recorder.FLUSH_INTERVAL = float(os.environ.get("FLUSH_INTERVAL", "0.2"))
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["*", "!untracked"], history=True, history_results=["sign_in"], sentry=False)


class Card(BaseModel):
    holder: str
    number: SecretStr


@app.task(name="checkout")
def checkout(order_id):
    charge.delay(order_id, cents=699)
    book.delay(order_id)
    return "not kept"


@app.task(name="charge", bind=True)
def charge(self, order_id, cents):
    if not self.request.retries:
        raise self.retry(countdown=0)


@harness.job(name="book", atomic="gevent" not in sys.argv)
def book(order_id: int) -> None: ...


if "gevent" not in sys.argv:

    @harness.job(name="tally", together=10)
    def tally(order_id: int) -> None: ...


@app.task(name="sign_in")
def sign_in(user, password, card: Card | None = None, options=None):
    options["headers"] = "changed by the task"
    return {"user": user, "access_token": "hidden-result", "echo": f"you sent {password}"}


@app.task(name="fails")
def fails():
    raise ValueError("no")


@app.task(name="load")
def load(document):
    document.append("its content")


@inspect_command()
def count_requests(state):
    gc.collect()
    return sum(issubclass(type(each), Request) for each in gc.get_objects())


@app.task(name="untracked")
def untracked(): ...
