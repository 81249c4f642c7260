"""The database, inbox and processes of a benchmark run."""

import importlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kombu import Queue
from sqlalchemy.orm import Session

from benchmarks import servers
from benchmarks.servers import Sql
from harness.app import Harness
from harness.dev.postgres import Postgres
from harness.dev.process import ProcessTree
from harness.schema.migrations import upgrade

ROOT = Path(__file__).parents[2]
APP = "benchmarks.apps.relayed"
TABLE = "CREATE TABLE bench.started (number int NOT NULL, at double precision NOT NULL)"


class Stage:
    """The database, app and working directory of one run."""

    def __init__(self, postgres: Postgres, sql: Sql, tasks: Any, folder: Path) -> None:
        self.postgres, self.sql, self.tasks, self.folder = postgres, sql, tasks, folder
        self.harness: Harness = tasks.harness
        self.job = tasks.mark
        self.queue = self.harness.app.conf.task_default_queue

    def enqueue(self, numbers: list[int], key: Callable[[int], str] | None = None) -> float:
        """Enqueue jobs in one transaction, and return the Unix time of its commit."""
        with Session(self.harness.database.engine) as session:
            calls = []
            for number in numbers:
                call = self.job.s(number=number)
                calls.append(call.set(ordering_key=key(number)) if key else call)
            self.harness.enqueue_many(session, calls)
            session.commit()
        return time.time()

    def fill(self, rows: int) -> None:
        """Fill the inbox with copies of one row, each with its own job ID."""
        self.clear()
        self.enqueue([0])
        self.copy_last(rows - 1)

    def copy_last(self, rows: int, **changes: str) -> None:
        """Add copies of the newest inbox row. `changes` are SQL expressions by column, and `n` numbers the copies."""
        names = self.sql.rows(
            "SELECT column_name FROM information_schema.columns WHERE table_schema = 'core' AND table_name = 'inbox'"
            " AND is_identity = 'NO'"
        )
        values = {name: name for (name,) in names} | {"job_id": "job_id || '-' || n"} | changes
        self.sql.rows(
            f"INSERT INTO core.inbox ({', '.join(values)}) SELECT {', '.join(values.values())}"
            f" FROM (SELECT * FROM core.inbox ORDER BY id DESC LIMIT 1) last, generate_series(1, {rows}) n"
        )
        self.sql.rows("VACUUM ANALYZE core.inbox")

    def clear(self) -> None:
        """Empty the tables and the queue."""
        self.sql.rows("TRUNCATE core.inbox, core.processed_jobs, bench.started")
        with self.harness.app.connection_for_write() as connection:
            bound = Queue(self.queue, routing_key=self.queue, durable=True)(connection.default_channel)
            bound.declare()
            bound.purge()

    @contextmanager
    def running(self, *words: str, ready: str, **environment: str) -> Iterator[ProcessTree]:
        """Run `celery -A benchmarks.apps.relayed WORDS` during the block."""
        log = self.folder / f"{words[0]}-{time.monotonic_ns()}.log"
        command = [sys.executable, "-m", "celery", "-A", APP, *words]
        process = ProcessTree(command, folder=ROOT, log=log, env=os.environ | environment)
        try:
            process.wait_until(lambda: ready.encode() in log.read_bytes(), 60, f"{' '.join(words)} is ready")
            yield process
        finally:
            process.end(20)

    @contextmanager
    def worker(self, notify: bool, processes: int = 2) -> Iterator[None]:
        """Run a worker with its relay."""
        words = ("worker", "--loglevel=INFO", f"--concurrency={processes}", "--without-gossip", "--without-mingle")
        with self.running(*words, ready=" ready.", BENCH_RELAY="worker", BENCH_NOTIFY="on" if notify else "off"):
            yield

    def started(self, jobs: int, seconds: float = 180.0) -> dict[int, float]:
        """Wait for all jobs to start, and return their start times."""
        deadline = time.monotonic() + seconds
        while (done := self.sql.value("SELECT count(*) FROM bench.started")) < jobs:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{done} of {jobs} jobs after {seconds:g} s")
            time.sleep(0.05)
        return dict(self.sql.rows("SELECT number, at FROM bench.started"))


@contextmanager
def staged(broker: str) -> Iterator[Stage]:
    """Start servers in a temporary directory, and import the app for them."""
    with tempfile.TemporaryDirectory(prefix="harness-bench-") as name, servers.started(Path(name), broker) as started:
        postgres, served = started
        os.environ |= {"HARNESS_DATABASE_URL": postgres.url, "CELERY_BROKER_URL": served.url}
        upgrade(postgres.url)
        sql = Sql(postgres.url)
        sql.rows(servers.TABLES)
        sql.rows(TABLE)
        # It reads the URLs of its servers when it is imported.
        sys.modules.pop(APP, None)
        tasks = importlib.import_module(APP)
        try:
            yield Stage(postgres, sql, tasks, Path(name))
        finally:
            sql.close()
            tasks.harness.close()
