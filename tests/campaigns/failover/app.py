"""The application under test. Leases, timeouts and retry policies are the defaults."""

import json
import os
import signal
import time
from typing import Any

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job

TABLES = """
    CREATE TABLE effects (name text, attempt int, at timestamptz DEFAULT clock_timestamp());
    CREATE TABLE account AS SELECT 0 AS balance
"""


def build(broker: str, database: str, settings: dict[str, Any]) -> Harness:
    app = Celery("failover", broker=broker, set_as_current=False)
    app.conf.update(task_default_queue="jobs", worker_prefetch_multiplier=1, broker_connection_retry_on_startup=True)
    app.conf.update(settings)
    harness = Harness(app, service="tests", database_url=database)

    @harness.job(name="work", shared=False)
    def work(
        session: Session,
        job: Job,
        name: str,
        follow: bool = False,
        seconds: float = 0.0,
        shared: bool = False,
        data: str = "",
    ) -> None:
        if shared:
            session.execute(text("UPDATE account SET balance = balance + 1"))
        session.execute(text("INSERT INTO effects VALUES (:name, :attempt)"), {"name": name, "attempt": job.attempt})
        time.sleep(seconds)
        if follow:
            harness.enqueue(session, app.tasks["work"], name=f"{name}+")

    @harness.job(name="freeze", shared=False)
    def freeze(session: Session, marker: str) -> None:
        """Stop the whole worker, once, while it holds the shared row."""
        session.execute(text("UPDATE account SET balance = balance + 1"))
        if not os.path.exists(marker):
            os.mkdir(marker)
            os.killpg(0, signal.SIGSTOP)

    return harness


if os.environ.get("TEST_FAILOVER"):
    app = build(
        os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], json.loads(os.environ["TEST_SETTINGS"])
    ).app
