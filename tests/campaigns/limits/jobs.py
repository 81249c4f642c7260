"""The campaign's jobs, each as one transaction and with `atomic=False`. Workers include this module.

Every run is recorded outside its transaction, by the database's clock, so that one which fails or is killed shows too.
"""

import os
import random
import time
from _thread import start_new_thread
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness import Job, Limit, Unique
from harness.db.urls import with_driver
from tests.campaigns.limits.plan import BURST, RATE, SLOTS
from tests.rigs.apps.standard import effect, harness, quick

OPTIONS = {
    "index": {"unique": "doc:{key}"},
    "tick": {"unique": Unique("{key}", while_running="skip")},
    "build": {"limits": [Limit("builds", key="{key}", concurrency=SLOTS)]},
    "deploy": {"limits": [Limit("deploys", concurrency=1)]},
    "render": {"limits": [Limit("renders", key="{key}", concurrency=1, prioritized=True)]},
    "ship": {"limits": [Limit("builds", key="{key}", concurrency=SLOTS), Limit("deploys", concurrency=1)]},
    "call": {"limits": [Limit("calls", key="{key}", rate=f"{RATE}/s")]},
    "sync": {
        "limits": [
            Limit("builds", key="{key}", concurrency=SLOTS),
            Limit("syncs", key="{key}", rate=f"{RATE}/s", burst=BURST),
        ]
    },
}


@cache
def get_engine(pid: int) -> Engine:
    url = with_driver(os.environ["HARNESS_DATABASE_URL"])
    return create_engine(url, isolation_level="AUTOCOMMIT", pool_pre_ping=True)


def execute(statement: str, **values: object) -> object:
    with get_engine(os.getpid()).connect() as connection:
        return connection.scalar(text(statement), values)


@contextmanager
def recorded(job: Job, kind: str, key: str, number: int) -> Iterator[None]:
    insert = """INSERT INTO runs (kind, key, number, job_id, pid, seen)
        SELECT :kind, :key, :number, :job_id, :pid, (SELECT count(*) FROM sends WHERE key = :key) RETURNING id"""
    run = execute(insert, kind=kind, key=key, number=number, job_id=job.id, pid=os.getpid())
    began = time.monotonic()
    try:
        yield
    finally:
        seconds = time.monotonic() - began
        try:
            execute("UPDATE runs SET ended = clock_timestamp() WHERE id = :id RETURNING id", id=run)
        except DBAPIError:
            start_new_thread(record_end_later, (run, seconds))  # the job must still end during the outage


def record_end_later(run: object, seconds: float) -> None:
    """Record the end of a run once PostgreSQL is back. Otherwise it would seem to last until its process is killed."""
    statement = "UPDATE runs SET ended = began + make_interval(secs => :seconds) WHERE id = :id RETURNING id"
    for _ in range(600):
        with suppress(DBAPIError):
            execute(statement, id=run, seconds=seconds)
            return
        time.sleep(0.1)


def define(kind: str, atomic: bool) -> None:
    @harness.job(name=kind if atomic else f"{kind}.non_atomic", atomic=atomic, policy=quick, **OPTIONS[kind])
    def run(job: Job, key: str, number: int = 0, seconds: float = 0.0, fails: float = 0.0, gate: str = "") -> int:
        with job.outside_transaction(), recorded(job, kind, key, number):
            time.sleep(seconds)
            while gate and execute("SELECT true FROM gates WHERE name = :gate", gate=gate):
                time.sleep(0.05)
            if job.attempt == 1 and random.random() < fails:
                raise ConnectionError("simulated")
        return number


for each in OPTIONS:
    define(each, atomic=True)
    define(each, atomic=False)


def write(session: Session, job: Job, key: str) -> None:
    effect(session, job)


for name, limits in {
    "none": [],
    "concurrency": [Limit("wide", key="{key}", concurrency=1000)],
    "rate": [Limit("fast", key="{key}", rate="100000/s", burst=100_000)],
}.items():
    harness.job(name=f"write.{name}", limits=limits)(write)
