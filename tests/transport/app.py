"""The standard app, with plain tasks that record each start in the ledger and can wait at a gate."""

import ctypes
import os
import time
from contextlib import closing
from pathlib import Path

import psycopg2
from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.standard import app, effect, harness
from tests.transport.queues import configure

configure(app, os.environ["DIRECT_URL"])


def record(task, note=""):
    while True:
        try:
            with closing(psycopg2.connect(os.environ["DIRECT_URL"].replace("+psycopg2", ""))) as connection:
                values = task.request.id, task.name, str(note)
                connection.cursor().execute("INSERT INTO ledger (job_id, task, note) VALUES (%s, %s, %s)", values)
                return connection.commit()
        except psycopg2.OperationalError:
            time.sleep(0.1)


def run(task, note="", gate=None):
    record(task, note)
    while gate and not Path(gate).exists():
        time.sleep(0.05)


early = app.task(name="early", bind=True)(run)
late = app.task(name="late", bind=True, acks_late=True)(run)


@app.task(name="holds_gil", bind=True, acks_late=True)
def holds_gil(task, seconds):
    record(task)
    ctypes.PyDLL(None).sleep(seconds)
    time.sleep(seconds)


def take_anything(task, *args, **kwargs):
    record(task)


app.task(name="anything", bind=True)(take_anything)
app.task(name="anything_late", bind=True, acks_late=True)(take_anything)


@harness.job(name="anything_job", retry=())
def anything_job(session: Session, job: Job, points: int = 0):
    effect(session, job)


@app.task(name="where", bind=True)
def where(task):
    record(task, task.request.delivery_info["routing_key"])


def record_route_and_retry(task):
    record(task, "{exchange} {routing_key}".format_map(task.request.delivery_info))
    if not task.request.retries:
        raise task.retry(countdown=0)


app.task(name="route", bind=True)(record_route_and_retry)


@harness.job(name="route_of_job", bind=True, atomic=False)
def route_of_job(task):
    record_route_and_retry(task)


@app.task(name="header", bind=True)
def header(task, name):
    record(task, repr(task.request.headers[name]))


@app.task(name="own_rows", bind=True)
def own_rows(task):
    with harness.database.begin() as session:
        query = "SELECT count(*) FROM core.inbox WHERE task = 'own_rows'"
        record(task, session.connection().exec_driver_sql(query).scalar())


@app.task(name="retries", bind=True)
def retries(task):
    record(task, task.request.retries)
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)


@app.task(name="needs_file", bind=True)
def needs_file(task, path):
    record(task, Path(path).read_text())


@app.task(name="add", ignore_result=False)
def add(*numbers):
    return sum(sum(each) if isinstance(each, list) else each for each in numbers)


@harness.job(name="commits", bind=True, atomic=False, queue="other")
def commits(task):
    record(task)


@harness.job(name="sends_then_fails", retry=())
def sends_then_fails(note: str):
    with harness.send_immediately():
        early.delay(note)
    raise ValueError("rolled back")
