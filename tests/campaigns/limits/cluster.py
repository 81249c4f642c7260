"""Workers that run the campaign's jobs, and a producer that can send them in every way."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from tests.campaigns.limits.plan import LEASE
from tests.campaigns.runner.fleet import Fleet, kill
from tests.rigs.workers import ForkedWorker, State, client, until

TABLES = """
CREATE TABLE runs (id bigserial PRIMARY KEY, kind text, key text, number int, job_id text, pid int, seen int,
    began timestamptz DEFAULT clock_timestamp(), ended timestamptz);
CREATE TABLE sends (key text);
CREATE INDEX ON sends (key);
CREATE TABLE gates (name text)
"""
#: Enqueues `count` jobs of one key in SQL.
ENQUEUE = """
SELECT count(*) FROM generate_series(1, :count) n, LATERAL core.enqueue(
    service => 'tests', task => :task, queue => 'jobs',
    kwargs => (CAST(:kwargs AS jsonb) || jsonb_build_object('number', n))::json
)"""


class Cluster:
    """Workers on one database and broker."""

    def __init__(
        self, database: str, broker: str, folder: Path, workers: int = 3, concurrency: int = 4, **settings: Any
    ) -> None:
        self.state, self.app = State(database), client(broker)
        self.state.sql(TABLES)
        self.app.conf.result_backend = settings.get("result_backend")
        self.harness = Harness(self.app, service="tests", database_url=database)
        settings = {"harness_run_lease": LEASE, "harness_max_deliveries": 60, "harness_lease": 20.0} | settings
        options = ["-I", "tests.campaigns.limits.jobs"]
        self.workers = Fleet(
            ForkedWorker(
                broker, database, folder / f"worker{n}.log", concurrency=concurrency, options=options, **settings
            )
            for n in range(workers)
        )

    def start(self) -> None:
        self.workers.start()

    def publish(self, task: str, **kwargs: Any) -> Any:
        """Send a job through the broker."""
        return self.app.send_task(task, kwargs=kwargs)

    def store(self, session: Session, task: str, count: int = 1, **kwargs: Any) -> None:
        """Enqueue jobs in the session's transaction."""
        session.execute(text(ENQUEUE), {"count": count, "task": task, "kwargs": json.dumps(kwargs)})

    def enqueue(self, task: str, count: int = 1, **kwargs: Any) -> None:
        with self.harness.database.begin() as session:
            self.store(session, task, count, **kwargs)

    def close_gate(self, name: str) -> None:
        """Keep the jobs that are sent with `gate=name` running."""
        self.state.sql("INSERT INTO gates VALUES (:name)", name=name)

    def open_gate(self, name: str) -> None:
        self.state.sql("DELETE FROM gates WHERE name = :name", name=name)

    def runs(self, key: str) -> list[Any]:
        return self.state.sql("SELECT * FROM runs WHERE key = :key ORDER BY id", key=key)

    def count(self, rows: str, **values: Any) -> int:
        return int(self.state.sql(f"SELECT count(*) FROM {rows}", **values)[0][0])

    def wait_until_idle(self, seconds: float = 120.0) -> None:
        until(lambda: not self.count("core.inbox") and not self.count("core.holders"), seconds, "no job is left")

    def kill(self, pids: Iterable[int], *, whole_worker: bool) -> None:
        """Kill pool processes, or the workers that they belong to, and end their runs in the record."""
        for worker in (worker for worker in self.workers if worker.alive):
            children = worker.children()
            if not (killed := set(pids) & set(children)):
                continue
            if whole_worker:
                worker.kill()
            for pid in () if whole_worker else killed:
                kill(pid)
            ended = "UPDATE runs SET ended = clock_timestamp() WHERE ended IS NULL AND pid = ANY(:pids)"
            self.state.sql(ended, pids=children if whole_worker else [*killed])

    def close(self) -> None:
        self.workers.close()
        self.harness.close()
        self.app.close()
        self.state.close()
