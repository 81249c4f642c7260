from contextlib import suppress

from django.db import transaction
from pydantic import SecretStr
from shop.celery import harness
from shop.tasks import credit_points, send_receipt

from harness import Job


@harness.job(name="flaky")
def flaky(job: Job, email: str):
    credit_points.delay(email, 1)
    with suppress(KeyError), transaction.atomic():
        credit_points.delay(email, 100)
        send_receipt.delay(email, 100)
        raise KeyError
    if job.attempt == 1:
        raise ConnectionError("first attempt")
    return "sent"


@harness.job(name="login", retry=())
def login(user: str, password: SecretStr):
    raise ValueError(f"unknown user {user}")
