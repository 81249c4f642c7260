"""An app that reviews its own dead letters, and queries its database from the code that sidecars call."""

import os

import tenacity
from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from harness import Harness, Incoming, Job, Permanent, Policy
from harness.outcomes.outcome import Relayed
from tests.project.docs.pages import DOCS, blocks
from tests.rigs.apps.adapters import create_harness, get_adapter

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs")
options = {"track": ["shop.*"], "relay_poll": 0.25, "replay_every": 1}

if get_adapter() == "django":
    from django.db import connection

    harness = create_harness(app, **options)

    def query(statement):
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0]

    def note(caller):
        return query(f"INSERT INTO ledger (note) VALUES ('{caller}') RETURNING id")

    @harness.job(name="book")
    def book() -> None: ...

    harness.source(
        "orders", job=book, queue="orders", read=lambda message: Incoming(id=str(note("reader")), arguments={})
    )
    harness.events.subscribe(lambda event: isinstance(event, Relayed) and note("subscriber"))
else:
    url = make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2")
    sessions = scoped_session(sessionmaker(create_engine(url)))
    harness = Harness(app, sessions=sessions, **options)

    def query(statement):
        return sessions.scalar(text(statement))

    @harness.job(name="pay", policy=Policy(wait=tenacity.wait_fixed(3600), reason="it stays in its backoff"))
    def pay(session: Session, is_broken: bool) -> None:
        if not session.scalar(text("SELECT count(*) FROM ledger")):
            raise Permanent("the ledger is empty")
        if is_broken:
            raise ConnectionError


def read_with_a_query(message):
    lose_first_connection(None, None)
    return Incoming(id="read", arguments={"is_broken": False})


def lose_first_connection(session, arguments):
    return query("SELECT CASE nextval('asked') WHEN 1 THEN pg_terminate_backend(pg_backend_pid()) ELSE true END")


@harness.job(name="gated", can_replay=lose_first_connection, max_replays=1)
def gated() -> None:
    raise Permanent("not yet")


@harness.job(name="discard_and_fail")
def discard_and_fail(job: Job) -> None:
    letters = harness.dead_letters(actor=job.id)
    for letter in letters.list(task=send_mail):
        letters.discard(letter.id, reason="given up")
    raise Permanent("rolled back")


@app.task(name="shop.send_mail")
def send_mail():
    raise ConnectionRefusedError


if os.environ.get("TEST_READER"):
    harness.source("payments", job=pay, queue="payments", read=read_with_a_query)

for block in blocks(DOCS / "howto" / "dead-letters.md"):
    exec(block.text.replace("from shop import app, harness", ""))
