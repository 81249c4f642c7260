"""DBOS: a queued workflow with one transaction, which DBOS records in the same commit as its effect."""

import os
import signal
import sys
from typing import Any

from dbos import DBOS, DBOSClient, SQLAlchemyDatasource

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.ledger import write
from benchmarks.peers.commands import run

URL = os.environ["HARNESS_DATABASE_URL"]


def launch() -> None:
    # A stable executor ID lets a restarted process recover its own workflows.
    DBOS(config={"name": "bench", "system_database_url": URL, "executor_id": os.environ.get("BENCH_PROCESS", "setup")})
    source = SQLAlchemyDatasource.create(URL)

    @source.transaction(isolation_level="READ COMMITTED")
    def write_credit(**values: Any) -> None:
        write(source.sql_session(), **values)

    @source.transaction(isolation_level="READ COMMITTED")
    def write_accident(kind: str, number: int) -> None:
        credit_with(source.sql_session(), kind, number)

    @DBOS.workflow(name="credit")
    def credit(**values: Any) -> None:
        write_credit(**values)

    @DBOS.workflow(name="accident")
    def accident(kind: str, number: int) -> None:
        try:
            write_accident(kind, number)
        except RuntimeError:  # transactions have no retry option, so the workflow retries
            DBOS.sleep(1)
            write_accident(kind, number)

    DBOS.launch()
    # A process starts at most `worker_concurrency` workflows per poll, and polls once a second by default.
    DBOS.register_queue("bench", worker_concurrency=50, polling_interval_sec=0.02)


def install() -> None:
    launch()
    DBOS.destroy()


def send(task: str, jobs: list[dict[str, object]]) -> None:
    client = DBOSClient(system_database_url=URL)
    for job in jobs:
        client.enqueue({"workflow_name": task, "queue_name": "bench"}, **job)
    client.destroy()


if __name__ == "__main__":
    if sys.argv[1:] == ["work"]:
        launch()
        signal.pause()
    else:
        run(install, send)
