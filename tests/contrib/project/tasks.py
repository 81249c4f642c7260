from contextlib import nullcontext, suppress

from django.db import connection, transaction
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


@harness.job(name="thank")
def thank(email: str, block: str | None = None):
    with getattr(harness, block)() if block else nullcontext():
        send_receipt.delay_on_commit(email, 1)
        credit_points.apply_async_on_commit([email, 1])
        with suppress(KeyError), transaction.atomic():
            send_receipt.delay_on_commit(email, 100)
            raise KeyError
    with connection.cursor() as cursor:
        cursor.execute("SELECT task FROM core.inbox ORDER BY id")
        return [task for (task,) in cursor]


@harness.job(name="login", retry=())
def login(user: str, password: SecretStr):
    raise ValueError(f"unknown user {user}")
