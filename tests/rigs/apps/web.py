"""A WSGI application that uses its connections before the server forks."""

import json
import os

from celery import Celery
from sqlalchemy import func, select
from sqlalchemy.orm import sessionmaker

from harness import Harness

app = Celery("web", broker=os.environ["BROKER_URL"])
app.conf.broker_transport_options = json.loads(os.environ["TRANSPORT_OPTIONS"])
harness = Harness(app)
#: Like the sessions of most applications, these keep the engine from before the fork.
Session = sessionmaker(harness.database.engine)


@app.task(name="plain")
def plain(): ...


@harness.job(name="job", status=True)
def job(): ...


def enqueue(name):
    with Session.begin() as session:
        harness.enqueue(session, job, job_id=f"enqueued-{name}")
        return session.scalar(select(func.pg_backend_pid()))


def send(name):
    with app.producer_or_acquire() as producer:
        plain.apply_async(task_id=f"plain-{name}", producer=producer)
        opened_by = vars(producer.connection).setdefault("opened_by", os.getpid())
    job.apply_async(task_id=f"job-{name}")
    return opened_by


def status(name):
    return str(harness.status(f"enqueued-{name}").state)


def handle(name):
    """Do everything once, beginning with the operation that the test has chosen."""
    first = os.environ["FIRST"]
    if first == "status":
        assert harness.status(f"enqueued-{name}") is None
    opened_by = send(name) if first == "send" else None
    backend = enqueue(name)
    return {"pid": os.getpid(), "backend": backend, "opened_by": opened_by or send(name), "state": status(name)}


def application(environ, start_response):
    body = json.dumps([handle(environ["PATH_INFO"].strip("/")), PARENT]).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


PARENT = handle("parent")
