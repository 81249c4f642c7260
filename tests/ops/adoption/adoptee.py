"""A Django and SQLAlchemy application with a task for each thing that a worker observes."""

import asyncio
import json
import logging
import os
import socket
from contextlib import suppress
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


def write(note="row"):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger (job_id, note) VALUES (%s, %s)", [current_task.request.id, note])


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
    write("credit")


@app.task(name="report", base=AuditedTask)
def report():
    connection.cursor().execute("SELECT 1")


@app.task(name="consume")
def consume():
    upload = FOLDER / f"upload-{current_task.request.id}"
    with transaction.atomic():
        write(upload.read_text())
    upload.unlink()


@app.task(name="invalidate")
def invalidate():
    write()
    store.exists("key")


@app.task(name="call_api")
def call_api():
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
    write()


@app.task(name="convert")
def convert():
    write()
    os.system("true")


@app.task(name="announce")
def announce():
    with transaction.atomic():
        write()
        transaction.on_commit(lambda: write("event"))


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
    for _ in range(3):
        with Session(engine) as db, db.begin():
            db.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": current_task.request.id})


async def save(task_id):
    async with AsyncSession(async_engine) as session, session.begin():
        await session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": task_id})


@app.task(name="save_async")
def save_async():
    asyncio.run(save(current_task.request.id))


class AsyncTask(Task):
    def __call__(self, *args, **kwargs):
        return asyncio.run(super().__call__(*args, **kwargs))


@app.task(name="async_by_base", base=AsyncTask, bind=True)
async def async_by_base(self):
    await save(self.request.id)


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
