"""Tasks that write to whichever `ledger` is on their connection's search path."""

import logging
import os
import time

import billiard
from celery import shared_task
from sqlalchemy import text
from sqlalchemy.orm import Session, sessionmaker

from harness import Job, JobTask, Permanent, RetryLater

SessionLocal = sessionmaker()


def write(session, job):
    values = {"id": job.id, "note": billiard.get_start_method()}
    if os.environ["SETUP"] == "django":
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO ledger (job_id, note) VALUES (%(id)s, %(note)s)", values)
    else:
        session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)"), values)


@shared_task(base=JobTask, name="credit")
def credit(session: Session, job: Job, then: str = "") -> None:
    write(session, job)
    if then == "die":
        raise Permanent("there is no account")
    if then == "retry" and job.attempt == 1:
        raise RetryLater(0.1)
    if then == "hang":
        session.execute(text("SELECT pg_sleep(600)"))


@shared_task(base=JobTask, name="shares", together=20)
def shares(session: Session, job: Job) -> None:
    write(session, job)


@shared_task(name="plain")
def plain(word):
    print(f"plain task says {word}")


@shared_task(name="sleeps")
def sleeps():
    print("falling asleep")
    time.sleep(600)


@shared_task(name="swallows")
def swallows():
    try:
        raise ConnectionError("the bank is down")
    except ConnectionError:
        logging.getLogger(__name__).exception("Could not pay")


@shared_task(name="leaves_schema")
def leaves_schema():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SET search_path = public")
    credit.apply_async(task_id="next")


@shared_task(name="retries", bind=True)
def retries(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    credit.apply_async(task_id="next")
