"""An app whose provider is down."""

import os

from celery import Celery

from harness import Harness, RetryLater

app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
harness = Harness(app, track=["sign_up"])


@harness.job(name="charge")
def charge(order: int, api_key: str) -> None:
    raise RetryLater(3600, f"503 from the provider for {api_key}")


@app.task(name="sign_up")
def sign_up(email: str, password: str, profile: dict[str, str]) -> None:
    raise ConnectionError(f"cannot register {email} with {password}")
