"""A Django and SQLAlchemy application whose tasks depend on their commits in ways that their source hides."""

import asyncio
import functools
import json
import logging
import os
import signal
import socket
from contextlib import contextmanager, suppress
from operator import methodcaller
from pathlib import Path

from celery import Celery, Task, current_task, signals
from django.conf import settings
from django.db import DatabaseError, connection, connections, transaction
from redis import Redis
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from harness import Harness

FOLDER = Path(os.environ["FOLDER"])
url = make_url(os.environ["HARNESS_DATABASE_URL"])
names = {"host": "HOST", "database": "NAME", "username": "USER", "password": "PASSWORD", "port": "PORT"}
alias = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": dict(url.query), **url.translate_connect_args(**names)}
settings.configure(DATABASES={"default": alias, "replica": dict(alias)})
engine = create_engine(url.set(drivername="postgresql+psycopg2"), poolclass=NullPool)
async_engine = create_async_engine(url.set(drivername="postgresql+asyncpg"), poolclass=NullPool)
store = Redis.from_url(os.environ["BROKER_URL"])

app = Celery("adoptee", broker=os.environ["BROKER_URL"], backend=f"file://{FOLDER}")
app.conf.update(worker_lost_wait=0.5, **json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, database="django", track=["*"])


def call(target, method, *args):
    """Call a method in a way that the source does not reveal."""
    return methodcaller(method, *args)(target)


def write(note="row"):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger (job_id, note) VALUES (%s, %s)", [current_task.request.id, note])


def fail_if_asked():
    """Raise or die the first time that the task gets here, if its ID says so."""
    task_id = current_task.request.id
    if task_id.startswith(("error", "kill")) and not (FOLDER / f"seen-{task_id}").exists():
        call(FOLDER / f"seen-{task_id}", "touch")
        if task_id.startswith("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        int("injected")


@signals.task_prerun.connect
@signals.task_postrun.connect
def keep_history(task_id, **_):
    """Write as a status table would, and leave a pooled connection to Redis open."""
    store.ping()
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger (job_id) VALUES ('history')")


class AuditedTask(Task):
    def on_success(self, *_):
        write("audit")


@app.task(name="transfer")
def transfer():
    write("debit")
    fail_if_asked()
    write("credit")


@app.task(name="report", base=AuditedTask)
def report():
    connection.cursor().execute("SELECT 1")


@app.task(name="consume")
def consume():
    upload = FOLDER / f"upload-{current_task.request.id}"
    with transaction.atomic():
        write(upload.read_text())
    call(upload, "unlink")
    fail_if_asked()


@app.task(name="invalidate")
def invalidate():
    write()
    call(store, "exists", "key")


@app.task(name="notify", acks_late=False)
def notify():
    write()
    fail_if_asked()


@app.task(name="call_api")
def call_api():
    with call(socket, "create_server", ("127.0.0.1", 0)) as server:
        call(socket, "create_connection", server.getsockname()).close()
    write()
    fail_if_asked()


@app.task(name="convert")
def convert():
    write()
    call(os, "system", "true")


@app.task(name="announce")
def announce():
    with transaction.atomic():
        write()
        call(transaction, "on_commit", lambda: write("event"))
    fail_if_asked()


@app.task(name="mixed")
def mixed():
    write()
    with transaction.atomic():
        write()
        write()
    with suppress(DatabaseError), transaction.atomic():
        write()
        connection.cursor().execute("SELECT 1 / 0")
    connections["replica"].cursor().execute("SELECT 1")
    report.delay()


@app.task(name="import_rows")
def import_rows():
    for number in (0, 1, 2):
        with Session(engine) as db, db.begin():
            db.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": current_task.request.id})
        if number == 1:
            fail_if_asked()


async def save(task_id):
    async with AsyncSession(async_engine) as session, session.begin():
        await session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": task_id})


@app.task(name="save_async")
def save_async():
    asyncio.run(save(current_task.request.id))
    fail_if_asked()


class AsyncTask(Task):
    def __call__(self, *args, **kwargs):
        return asyncio.run(super().__call__(*args, **kwargs))


@app.task(name="async_by_base", base=AsyncTask, bind=True)
async def async_by_base(self):
    await save(self.request.id)


def synchronous(function):
    @functools.wraps(function)
    def run(*args, **kwargs):
        return asyncio.run(function(*args, **kwargs))

    return run


@app.task(name="async_by_decorator")
@synchronous
async def async_by_decorator():
    async with AsyncSession(async_engine) as session, session.begin():
        if await harness.once(session, "save"):
            await session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": current_task.request.id})
    fail_if_asked()


@app.task(name="guarded")
def guarded():
    for number in range(3):
        with transaction.atomic():
            if harness.once(f"row:{number}"):
                write()
        if number == 1:
            fail_if_asked()


@contextmanager
def tenant_transaction():
    for attempt in range(1):  # noqa: B007
        with transaction.atomic():
            yield


def write_for_tenant(note):
    with tenant_transaction():
        write(note)


@app.task(name="drain", acks_late=True)
def drain():
    """Move a backlog, of which the observed run has only one batch."""
    backlog = int(current_task.request.id == "backlog-drain") * 2 + 1
    while True:
        write_for_tenant("batch")
        if not (backlog := backlog - 1):
            break


@app.task(name="bill", autoretry_for=(ValueError,), default_retry_delay=0)
def bill():
    write_for_tenant("invoice")
    for line in ["a"] if current_task.request.id == "bill" else ["a", "b", "c"]:
        write_for_tenant(line)
        fail_if_asked()


@app.task(name="invoice")
def invoice():
    write_for_tenant("invoice")
    call(store, "exists", "key")
    fail_if_asked()


class RecordedTask(Task):
    def apply_async(self, *args, **kwargs):
        write("sent")
        return super().apply_async(*args, **kwargs)


@app.task(name="next_step", base=RecordedTask)
def next_step(*_):
    try:
        int("swallowed")
    except ValueError:
        logging.getLogger("adoptee").exception("Failed")


@app.task(name="sweep")
def sweep():
    connection.cursor().execute("DELETE FROM ledger WHERE job_id = 'old'")
