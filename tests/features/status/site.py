"""A worker of `tests.features.status.app`, and a producer that watches and cancels its jobs."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from celery import Celery
from sqlalchemy import text

from harness import Harness, JobStatus
from tests.rigs.servers import Servers
from tests.rigs.workers import ForkedWorker, State, Worker, until


class Site(ForkedWorker):
    app = "tests.features.status.app"

    def __init__(self, broker: str, database: str, log: Path, adapter: str, pool: str) -> None:
        super().__init__(
            broker, database, log, environment={"ADAPTER": adapter, "POOL": pool}, options=["--pool", pool]
        )
        self.state = State(database)
        self.harness = Harness(Celery("tests", broker=broker, set_as_current=False), database_url=database)
        self.harness.app.conf.task_default_queue = "jobs"

    def _process(self, arguments: list[str]) -> Any:
        # gevent patches the process before anything is imported.
        return (Worker if "gevent" in self.options else ForkedWorker)._process(self, arguments)

    def send(self, task: str, *args: Any, **options: Any) -> str:
        return str(self.harness.app.send_task(task, args, **options).id)

    @contextmanager
    def running(self, task: str, *args: Any, job_id: str = "", **options: Any) -> Iterator[str]:
        """Send a job, and keep it at its gate until the block ends."""
        job_id = job_id or uuid4().hex
        with self.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
            connection.execute(text("SELECT pg_advisory_xact_lock(hashtext(:id))"), {"id": job_id})
            self.send(task, *args, task_id=job_id, **options)
            blocked = "SELECT FROM pg_stat_activity WHERE wait_event = 'advisory' AND strpos(query, :id) > 0"
            until(lambda: self.state.sql(blocked, id=job_id), 60, f"{task} reaches its gate, see {self.log}")
            yield job_id

    def wait(self, job_id: str) -> JobStatus:
        """Wait until the job's outcome is committed, and return its status."""
        until(lambda: self.state.settled(job_id), 60, f"{job_id} ends, see {self.log}")
        status = self.harness.status(job_id)
        assert status is not None
        return status

    def notes(self, job_id: str) -> list[str]:
        return [row[0] for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=job_id)]


@contextmanager
def open_site(
    servers: Servers,
    folder: Path,
    adapter: str,
    isolation: str = "read committed",
    pool: str = "prefork",
    *,
    pooled: bool = False,
) -> Iterator[Site]:
    url = servers.databases().make()
    site = Site(servers.redis_url(), url, folder / "worker.log", adapter, pool)
    site.state.sql(f"ALTER DATABASE {site.state.engine.url.database} SET default_transaction_isolation = '{isolation}'")
    site.state.engine.dispose()
    if pooler := servers.own_pgbouncer(url) if pooled else None:
        site.environment |= {"HARNESS_DATABASE_URL": pooler.url, "GATE_URL": url}
    try:
        yield site.start()
    finally:
        site.end()
        site.harness.close()
        site.harness.app.close()
        site.state.close()
        if pooler:
            servers.discard(pooler)
        servers.databases().drop(url)
