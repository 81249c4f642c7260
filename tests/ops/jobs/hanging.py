"""A worker of `hanging_app`, and an operator's commands."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from sqlalchemy.orm import Session

from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE
from tests.rigs.workers import ForkedWorker, State, Worker, until


class Site:
    """The worker, its database and a shell whose app, like an operator's, knows the jobs' names."""

    def __init__(self, broker: str, database: str, folder: Path, worker: Worker) -> None:
        self.folder, self.worker, self.state, self.shell = folder, worker, State(database), Shell(database)
        self.shell.app.conf.update(broker_url=broker, task_default_queue="jobs")
        for name in ("default", "together"):
            self.shell.harness.job(name=name, shared=False)(_handler)

    def send(self, task: str, how: str = "no") -> str:
        return str(self.shell.app.send_task(task, [how], task_id=f"{task}-{uuid4().hex[:8]}").id)

    def start(self, task: str, how: str = "sleep") -> str:
        """Send a job and wait until it hangs."""
        self.wait_for_pid(job_id := self.send(task, how))
        return job_id

    def wait_for_pid(self, job_id: str) -> int:
        gate = self.folder / job_id
        return int(until(lambda: gate.exists() and gate.read_text(), 90, f"{job_id} hangs; see {self.worker.log}"))

    def release(self, job_id: str) -> None:
        (self.folder / job_id).unlink()

    def wait_until_done(self, *job_ids: str) -> None:
        until(lambda: all(self.state.fence(each) == "done" for each in job_ids), 90, f"done; see {self.worker.log}")

    def wait_until_listed(self, job_id: str) -> None:
        until(lambda: job_id in self.shell("status").stdout, 60, f"{job_id} is listed as running")

    def terminate(self, job_id: str, code: int = 0) -> str:
        answer = self.shell.json("cancel", job_id, "--terminate", "--note", "stuck", "--actor", "ann", code=code)
        return str(answer["result"])


def _handler(session: Session, how: str) -> None: ...


@contextmanager
def open_site(
    broker: str,
    database: str,
    folder: Path,
    *options: str,
    concurrency: int,
    pool: str = "prefork",
    app: str = "hanging_app",
    **settings: Any,
) -> Iterator[Site]:
    """Start a worker with these command-line options. gevent must patch a new interpreter."""
    kind = Worker if pool == "gevent" else ForkedWorker
    environment = {"FOLDER": str(folder), "POOL": pool, **settings.pop("environment", {})}
    settings |= {"options": ["-P", pool, *options], "environment": environment, "service": SERVICE}
    worker = kind(broker, database, folder / "log", concurrency=concurrency, **settings)
    worker.app = f"tests.ops.jobs.{app}"
    site = Site(broker, database, folder, worker)
    try:
        worker.start()
        yield site
    finally:
        worker.end()
        site.state.close()
        site.shell.close()
        site.shell.app.close()
