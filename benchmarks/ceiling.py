"""Measure the upper bound for any worker that runs Celery's tracer and commits each job with a fence.

Each process calls the tracer in a loop. There is no broker, parent process, decoding, validation or acknowledgement.
"""

import logging
import os
import sys
from multiprocessing import get_context
from typing import Any

from celery.app.trace import build_tracer
from sqlalchemy.orm import Session

from benchmarks.apps.common import create_app
from benchmarks.apps.ledger import new_engine, write
from benchmarks.servers import Stage
from benchmarks.standalone import FENCE, Standalone


class Ceiling(Standalone):
    """Runs the loop in as many processes as a worker has."""

    def __init__(self, stage: Stage, concurrency: int) -> None:
        super().__init__("ceiling", stage, concurrency)

    def build_command(self, jobs_each: int) -> list[str]:
        return [sys.executable, "-m", __name__, str(self.clients), str(jobs_each)]


def run_loop(jobs: int) -> None:
    """Run `jobs` jobs on one connection, with three round trips and one log line each."""
    app = create_app("ceiling")
    app.log.setup(logging.INFO)
    connection = new_engine().connect().execution_options(isolation_level="AUTOCOMMIT")
    cursor = connection.connection.cursor()

    def credit(**values: Any) -> None:
        cursor.execute(f"BEGIN; {FENCE}")
        with Session(connection) as session, session.begin():
            write(session, **values)
        cursor.execute("COMMIT")

    task = app.task(name="bench.credit", lazy=False)(credit)
    trace = build_tracer(task.name, task, app=app, propagate=True)
    for number in range(jobs):
        job_id = f"{os.getpid()}-{number}"
        trace(job_id, (), {"account_id": 7, "points": 50, "sent": 1.5}, {"id": job_id, "headers": {}})


if __name__ == "__main__":
    for _ in range(int(sys.argv[1])):
        get_context("fork").Process(target=run_loop, args=(int(sys.argv[2]),)).start()
