"""The soak workers' app: the standard test jobs, plus ordered jobs, sources and external effects.

`order_runs` and `calls` are written outside the job's transaction, so they survive a rollback.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg2
import tenacity
from sqlalchemy import text
from sqlalchemy.engine import make_url
from sqlalchemy.orm import Session

from harness import Fields, Job, NotReady, Permanent, Policy
from tests.rigs.apps.standard import app, effect, harness, quick

__all__ = ["app"]
app.conf.update(harness_receive_batch=10)
#: Records which earlier jobs of the key have had their turn: those that are done or have been dead-lettered.
RECORD_RUN = """
INSERT INTO order_runs (key, number, over)
SELECT %(key)s, %(number)s, array(
    SELECT o.number FROM orders o WHERE o.key = %(key)s AND o.number < %(number)s AND (
        EXISTS (SELECT FROM core.processed_jobs f WHERE f.job_id = o.job_id AND f.state IN ('done', 'dead'))
        OR EXISTS (SELECT FROM core.dead_letters d WHERE d.job_id = o.job_id)))
"""


@contextmanager
def outside() -> Iterator[Any]:
    """Yield a cursor on a separate autocommit connection."""
    url = make_url(harness.settings.database_url).set(drivername="postgresql")
    with closing(psycopg2.connect(url.render_as_string(hide_password=False))) as connection:
        connection.autocommit = True
        with connection.cursor() as cursor:
            yield cursor


@harness.job(name="keyed", policy=quick)
def keyed(session: Session, job: Job, key: str, number: int, how: str = "") -> None:
    with outside() as cursor:
        cursor.execute(RECORD_RUN, {"key": key, "number": number})
    effect(session, job)
    if how == "transient" and job.attempt == 1:
        raise ValueError("the first try fails")
    if how == "crash" and job.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "permanent":
        raise Permanent("this can never work")


@harness.job(name="outside", policy=quick, effects="external", retry=ValueError, time_limit=6, claim_margin=2)
def call_outside(session: Session, job: Job, how: str = "") -> None:
    if how == "transient" and job.attempt == 1:
        raise ValueError("the remote service is busy and did nothing")
    with outside() as cursor:
        cursor.execute("INSERT INTO calls (job_id) VALUES (%s)", (job.id,))
    effect(session, job)


@harness.job(name="waits", policy=Policy(not_ready_wait=tenacity.wait_fixed(0.5)))
def waits(session: Session, job: Job, parent: str) -> None:
    if not session.scalar(text("SELECT count(*) FROM ledger WHERE job_id = :parent"), {"parent": parent}):
        raise NotReady(f"{parent} has not been done yet")
    effect(session, job)


@harness.job(name="taken", policy=quick)
def taken(session: Session, job: Job, item: str, fails: bool = False) -> None:
    effect(session, job, item)
    if fails and job.attempt == 1:
        raise ValueError("the first try fails")


harness.source(
    "foreign",
    job=taken,
    queue="foreign",
    url=os.environ.get("SOURCE_URL") or None,
    read=Fields(ordering_key="headers.x-key"),
)
