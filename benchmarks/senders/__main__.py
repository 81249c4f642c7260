"""Count the tasks that start before their request has committed, and time the start of the jobs that wait for it."""

import asyncio
import os
import socket
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import click

from benchmarks.page import Figure
from benchmarks.processes import ROOT
from benchmarks.recording import Recording, results_option
from benchmarks.servers import Stage, prepared
from harness.dev.process import ProcessTree, free_port

TABLES = """
    CREATE TABLE bench.orders (id int PRIMARY KEY);
    CREATE TABLE bench.shipments (committed_at timestamptz, started_at timestamptz NOT NULL)
"""
TABLE = "Requests that send before they commit"
#: Seconds between a request's send and its commit.
WORK = 0.05
#: The requests that are made one at a time, for each of those that race.
IDLE_SHARE = 0.05


class Framework(NamedTuple):
    """The arguments of a web server, which end with the option for its port, and the path of its endpoint."""

    server: str
    path: str


_UVICORN = "uvicorn benchmarks.senders.on_fastapi:web --no-access-log --port="
FRAMEWORKS = {
    "Django": Framework("gunicorn benchmarks.senders.on_django:web --threads=40 --bind=127.0.0.1:", "sync"),
    "FastAPI": Framework(_UVICORN, "sync"),
    "FastAPI with asyncpg": Framework(_UVICORN, "async"),
}


class Shop(NamedTuple):
    """A running web server and worker."""

    stage: Stage
    worker: ProcessTree
    port: int
    path: str

    async def place(self, order_id: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        headers = "Host: localhost\r\nConnection: close\r\nContent-Length: 0"
        writer.write(f"POST /{self.path}/{order_id}?work={WORK} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        answer = await asyncio.wait_for(reader.read(), 300)
        writer.close()
        if not answer.startswith(b"HTTP/1.1 200"):
            raise click.ClickException(f"A request has failed: {answer[:200]!r}")

    def await_shipments(self, count: int) -> None:
        shipped = "SELECT count(*) FROM bench.shipments"
        self.worker.wait_until(lambda: self.stage.sql.value(shipped) >= count, 300, "every task has run")

    def race(self, requests: int) -> tuple[int, float]:
        """Make all requests at once. Return how many tasks have missed their row, and the seconds for the requests."""

        async def place_all() -> None:
            await asyncio.gather(*map(self.place, range(requests)))

        self.stage.sql.rows("TRUNCATE bench.orders, bench.shipments")
        began = time.perf_counter()
        asyncio.run(place_all())
        seconds = time.perf_counter() - began
        self.await_shipments(requests)
        return self.stage.sql.value("SELECT count(*) FROM bench.shipments WHERE committed_at IS NULL"), seconds

    def time_starts(self, requests: int) -> list[float]:
        """Make one request at a time, and return the milliseconds from each commit to the start of its job."""
        self.stage.sql.rows("TRUNCATE bench.orders, bench.shipments")
        for order_id in range(requests):
            asyncio.run(self.place(order_id))
            self.await_shipments(order_id + 1)
        query = "SELECT extract(epoch FROM started_at - committed_at)::float8 * 1000 FROM bench.shipments"
        return [delay for (delay,) in self.stage.sql.rows(f"{query} WHERE committed_at IS NOT NULL")]


@contextmanager
def _run(stage: Stage, arguments: str, **variables: str) -> Iterator[ProcessTree]:
    log = stage.folder / f"{time.monotonic_ns()}.log"
    process = ProcessTree([sys.executable, "-m", *arguments.split()], folder=ROOT, log=log, env=os.environ | variables)
    try:
        yield process
    finally:
        process.end(15)


def _is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@contextmanager
def open_shop(stage: Stage, name: str, kind: str) -> Iterator[Shop]:
    """Start a framework's server and a worker, whose task is a `job` or `plain`, and warm both up."""
    framework = FRAMEWORKS[name]
    port = free_port()
    celery = "celery -A benchmarks.senders.tasks worker -c2 --without-gossip --without-mingle"
    django = "1" if name == "Django" else ""
    with (
        _run(stage, celery, BENCH_KIND=kind) as worker,
        _run(stage, f"{framework.server}{port}", BENCH_KIND=kind, BENCH_DJANGO=django) as web,
    ):
        web.wait_until(lambda: _is_listening(port), 60, "the web server listens")
        shop = Shop(stage, worker, port, framework.path)
        shop.race(40)
        yield shop


def measure(stage: Stage, name: str, requests: int) -> dict[str, str]:
    """Return one framework's row of the table."""
    with open_shop(stage, name, "plain") as shop:
        plain_misses, plain_seconds = shop.race(requests)
    with open_shop(stage, name, "job") as shop:
        misses, seconds = shop.race(requests)
        delays = shop.time_starts(max(2, round(requests * IDLE_SHARE)))
    deciles = statistics.quantiles(delays, n=10, method="inclusive")
    return {
        "Requests": str(requests),
        "Plain tasks that missed their row": str(plain_misses),
        "Jobs that did": str(misses),
        "Time of the requests, relative to plain Celery": f"{seconds / plain_seconds:.2f}",
        "Commit to start when idle, median and 90%": f"{deciles[4]:.0f} and {deciles[8]:.0f} ms",
    }


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--requests", type=click.IntRange(1, 1000), default=1000, show_default=True, help="Requests at once.")
@results_option
def main(requests: int, results: Path | None) -> None:
    recording = Recording("senders", results, 1)
    with prepared("redis") as stage:
        recording.note_server(stage.sql)
        stage.sql.rows(TABLES)
        for name in FRAMEWORKS:
            recording.add(Figure(TABLE, name, column, cell) for column, cell in measure(stage, name, requests).items())
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.senders")
