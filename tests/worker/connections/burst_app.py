"""Tasks that commit for themselves, on an application's pool of 20 connections. `ADAPTER` selects its library."""

import os
import time

from celery import Celery
from sqlalchemy import create_engine, make_url, text

from harness import Harness, Job, Limit

URL = make_url(os.environ.pop("HARNESS_DATABASE_URL")).set(drivername="postgresql+psycopg")
INSERT = "INSERT INTO ledger (task, note) VALUES ('{}', '{}')"

if os.environ["ADAPTER"] == "django":
    import django
    from django.conf import settings
    from django.db import connection

    default = {"ENGINE": "django.db.backends.postgresql", "NAME": URL.database, "USER": URL.username}
    default |= {"PASSWORD": URL.password or "", "HOST": URL.host, "PORT": URL.port}
    settings.configure(DATABASES={"default": default | {"OPTIONS": {"pool": {"min_size": 20, "max_size": 20}}}})
    django.setup()
    adoption = {"database": "django"}

    def execute(statement):
        with connection.cursor() as cursor:
            cursor.execute(statement)
        connection.close()
else:
    engine = create_engine(URL, pool_size=20, max_overflow=0)
    adoption = {"sessions": engine}

    def execute(statement):
        with engine.begin() as connection:
            connection.execute(text(statement))


app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
harness = Harness(app, relay_poll=0.1, watch="off", track=["tracked"], **adoption)


def work(task, key):
    time.sleep(0.05)
    execute(INSERT.format(task, key))


@app.task(name="tracked")
def tracked(key: int) -> None:
    work("tracked", key)


@harness.job(name="unique", atomic=False, unique="{key}")
def unique(key: int) -> None:
    work("unique", key)


@harness.job(name="limited", atomic=False, limits=[Limit("api", key="{key}", concurrency=1)])
def limited(key: int) -> None:
    work("limited", key)


@harness.job(name="watched", atomic=False, status=True)
def watched(job: Job, key: int) -> None:
    job.progress(1, 2)
    work("watched", key)
    job.progress(2, 2)
