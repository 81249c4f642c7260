"""Procrastinate: tasks as coroutines, which its documentation recommends."""

import asyncio
import os
import sys
import time

from procrastinate import App, PsycopgConnector
from sqlalchemy.orm import Session

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.arrivals import send_rounds
from benchmarks.apps.ledger import WAIT, new_engine
from benchmarks.peers.commands import run

INSERT = "INSERT INTO bench.ledger (account_id, points, sent) VALUES (%(account_id)s, %(points)s, %(sent)s)"

app = App(connector=PsycopgConnector(conninfo=os.environ["HARNESS_DATABASE_URL"]))
engine = new_engine()


@app.task(name="credit", retry=5)
async def credit(account_id: int, points: int, sent: float) -> None:
    await app.connector.execute_query_async(INSERT, account_id=account_id, points=points, sent=sent)


@app.task(name="wait", retry=5)
async def wait(account_id: int, points: int, sent: float) -> None:
    await asyncio.sleep(WAIT)
    await credit(account_id, points, sent)


@app.task(name="accident", retry=5)
def accident(kind: str, number: int) -> None:
    with Session(engine) as session, session.begin():
        credit_with(session, kind, number)


@app.periodic(cron="* * * * * */15")
@app.task(name="recover", queueing_lock="recover")
async def recover(timestamp: int) -> None:
    """Retry the jobs of dead workers, which Procrastinate leaves to a periodic task."""
    for stalled in await app.job_manager.get_stalled_jobs():
        await app.job_manager.retry_job(stalled)


def install() -> None:
    with app.open():
        app.schema_manager.apply_schema()


def send(task: str, jobs: list[dict[str, object]]) -> None:
    with app.open():
        app.tasks[task].batch_defer(*jobs)


def send_each(jobs: int) -> None:
    """Defer jobs one at a time, as an application's requests would."""
    with app.open():
        sent = time.time()
        for _ in range(jobs):
            credit.defer(account_id=7, points=50, sent=sent)


if __name__ == "__main__":
    if sys.argv[1:2] == ["send-each"]:
        send_each(int(sys.argv[2]))
    elif sys.argv[1:2] == ["send-rounds"]:
        with app.open():
            send_rounds(credit.defer)
    elif sys.argv[1:2] == ["send-waiting"]:
        send("wait", [{"account_id": 7, "points": 50, "sent": time.time()}] * int(sys.argv[2]))
    else:
        run(install, send)
