"""PgQueuer on asyncpg, with retries, and with failed jobs held for an operator."""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.core.executors import DatabaseRetryEntrypointExecutor
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries
from sqlalchemy.orm import Session

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.ledger import new_engine
from benchmarks.peers.commands import run

URL = os.environ["HARNESS_DATABASE_URL"]
INSERT = "INSERT INTO bench.ledger (account_id, points, sent) VALUES ($1, $2, $3)"
RELIABLE = {"executor_factory": DatabaseRetryEntrypointExecutor, "on_failure": "hold"}


@asynccontextmanager
async def main() -> AsyncIterator[PgQueuer]:
    """Create the worker for `pgq run`."""
    pgq = PgQueuer(AsyncpgDriver(await asyncpg.connect(URL)))
    pool = await asyncpg.create_pool(URL, min_size=1, max_size=10)
    engine = new_engine()

    @pgq.entrypoint("credit", **RELIABLE)
    async def credit(job: Job) -> None:
        values = json.loads(job.payload or b"")
        await pool.execute(INSERT, values["account_id"], values["points"], values["sent"])

    @pgq.entrypoint("accident", **RELIABLE)
    async def accident(job: Job) -> None:
        with Session(engine) as session, session.begin():
            credit_with(session, **json.loads(job.payload or b""))

    yield pgq


async def install() -> None:
    await Queries(AsyncpgDriver(await asyncpg.connect(URL))).install()


async def send(task: str, jobs: list[dict[str, object]]) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(URL)))
    await queries.enqueue([task] * len(jobs), [json.dumps(job).encode() for job in jobs], [0] * len(jobs))


async def send_each(jobs: int) -> None:
    """Enqueue jobs one at a time, as an application's requests would."""
    queries = Queries(AsyncpgDriver(await asyncpg.connect(URL)))
    sent = time.time()
    for _ in range(jobs):
        await queries.enqueue("credit", json.dumps({"account_id": 7, "points": 50, "sent": sent}).encode())


if __name__ == "__main__":
    if sys.argv[1:2] == ["send-each"]:
        asyncio.run(send_each(int(sys.argv[2])))
    else:
        run(lambda: asyncio.run(install()), lambda task, jobs: asyncio.run(send(task, jobs)))
