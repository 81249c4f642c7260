"""An app whose result backend is django-celery-results."""

import os
import time
from pathlib import Path

import django
from celery import Celery, chord, signals
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from sqlalchemy import make_url, text
from sqlalchemy.orm import Session

from harness import Harness, Job, Permanent

url = make_url(os.environ["HARNESS_DATABASE_URL"])
default = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}},
    INSTALLED_APPS=["django_celery_results"],
)
django.setup()
app = Celery("tests", broker=os.environ["BROKER_URL"], backend="django-db")
app.conf.update(task_default_queue="jobs", harness_watch="off")
harness = Harness(app)


@signals.worker_init.connect
def migrate(**_: object) -> None:
    call_command("migrate", verbosity=0)
    connections.close_all()


@app.task(name="start")
def start(fixed: str, released: str, countdown: float | None = None) -> None:
    replayed = fails_until.s(fixed).set(task_id="replayed", countdown=countdown)
    chord([replayed, waits_for.s(released)], total.s().set(task_id="body")).delay()


@harness.job(name="fails_until")
def fails_until(path: str) -> int:
    if not Path(path).exists():
        raise Permanent("not fixed yet")
    return 1


@app.task(name="waits_for")
def waits_for(path: str) -> int:
    while not Path(path).exists():
        time.sleep(0.05)
    return 2


@harness.job(name="total")
def total(session: Session, job: Job, parts: list[int]) -> None:
    session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :sum)"), {"id": job.id, "sum": sum(parts)})
