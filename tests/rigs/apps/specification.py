"""The application of `tests/test_specification.py`. It has the default retry policy, and beat runs every second."""

import os

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session
from tenacity import stop_after_attempt

from harness import Batch, Harness, Job, JobTask, Permanent, Policy, Unique
from tests.rigs.apps.keywords import choose_keywords

app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"
if SETUP := os.environ.get("TEST_SETUP"):
    harness = Harness(app, **choose_keywords(SETUP), relay_poll=0.25, prune_every=1, replay_every=1)
else:
    app.conf.update(harness_relay_poll=0.25, harness_prune_every=1, harness_replay_every=1)
    harness = Harness(app)


def write(session, job):
    if SETUP == "django":
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO ledger (job_id) VALUES (%s)", [job.id])
        return
    session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": job.id})


def is_open(session, arguments):
    return session.scalar(text("SELECT EXISTS (SELECT FROM ledger WHERE note = :account)"), arguments)


@app.task(base=JobTask, name="credit")
def credit(session: Session, job: Job, points: int) -> None:
    write(session, job)


@app.task(base=JobTask, name="fails")
def fails(session: Session, job: Job) -> None:
    write(session, job)
    raise ConnectionError("the bank is down")


@app.task(base=JobTask, name="fails_for_long", policy=Policy(stop=stop_after_attempt(20), reason="to reach the cap"))
def fails_for_long() -> None:
    raise ConnectionError("the bank is down")


@app.task(base=JobTask, name="pay")
def pay(session: Session, job: Job, account: str) -> None:
    write(session, job)
    if not is_open(session, {"account": account}):
        raise Permanent("the account is not open")


@app.task(base=JobTask, name="pay_when_open", can_replay=is_open)
def pay_when_open(session: Session, job: Job, account: str) -> None:
    pay(session, job, account)


@app.task(base=JobTask, name="credit_all")
def credit_all(session: Session, points: Batch[int]) -> None:
    for job in points.jobs:
        write(session, job)


@app.task(base=JobTask, name="remind", on_expired="drop")
def remind() -> None:
    pass


@app.task(base=JobTask, name="export", status=True, atomic=False)
def export(fails: bool = False) -> None:
    if fails:
        raise Permanent("there is nothing to export")


@app.task(base=JobTask, name="reindex", unique=Unique(debounce=1))
def reindex() -> None:
    pass


@app.task(name="plain", bind=True)
def plain(self) -> None:
    with harness.database.begin() as session:
        session.execute(text("INSERT INTO ledger (note) VALUES (:note)"), {"note": repr(self.request.id)})


PRICES = {}


def find_price(customer):
    return PRICES[customer]


@app.task(base=JobTask, name="quote", max_retries=1)
def quote(customer: str) -> None:
    find_price(customer)
