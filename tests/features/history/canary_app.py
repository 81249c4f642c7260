"""The recommended setup with Sentry, and tasks and jobs that succeed, retry and fail."""

import json
import os
from pathlib import Path

import sentry_sdk
from celery import Celery
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

from harness import Harness
from harness.features.history import recorder


class FileTransport(Transport):
    def capture_envelope(self, envelope):
        with Path(os.environ["FOLDER"], "sentry").open("a") as file:
            file.write(json.dumps(envelope.get_event(), default=repr) + "\n")


recorder.FLUSH_INTERVAL = 0.2
sentry_sdk.init(
    "http://key@127.0.0.1:1/1",
    transport=FileTransport,
    integrations=[CeleryIntegration()],
    auto_enabling_integrations=False,
    release="test",
)
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["*"], history="ids", history_arguments=["full"], history_no_arguments=["bare"])


def act(task, plan, label, **changes):
    """Retry once unless the plan is 0, and then fail if it is 2."""
    if plan and not task.request.retries:
        raise task.retry(countdown=0, exc=OSError(f"CANARY/{label}/retry"), **changes)
    if plan == 2:
        raise ValueError(f"CANARY/{label}/error for CANARY/{label}/hidden")
    return f"CANARY/{label}/result"


def handle(self, plan, card, text, order_id, **more):
    return act(self, plan, self.request.id)


for name in ("task", "full", "bare"):
    app.task(name=name, bind=True)(handle)
harness.job(name="job", bind=True, max_retries=1, autoretry_for=(ValueError,))(handle)


@harness.job(name="changes", bind=True, atomic=False, max_retries=1, autoretry_for=(ValueError,))
def retry_with_new_arguments(self, plan, card, text, order_id, **more):
    return act(self, plan, self.request.id, args=(plan, card, text, order_id + 1))


@app.task(name="step")
def step(previous, order_id): ...
