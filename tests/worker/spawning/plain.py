"""A Django app that has no job until one of its tasks defines one, as a late import would."""

import os

import billiard
from celery import Celery
from django.db import connection, transaction
from sqlalchemy import make_url

from harness import Harness
from tests.rigs.apps.keywords import configure_django

billiard.set_start_method("spawn", force=True)
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"
configure_django(make_url(os.environ["DATABASE_URL"]))
harness = Harness(app, database="django", track=["*"])


def write(note):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO shop.ledger VALUES ('plain', %s)", [note])


@app.task(name="defines_job")
def defines_job():
    with transaction.atomic():
        write("inside")

        @harness.job
        def late() -> None: ...

    write("after")
