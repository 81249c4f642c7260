"""Run real worker processes and inspect their results in the database."""

import inspect
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import billiard
import psutil
import pytest
from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.engine import Engine, make_url

from tests.rigs.forked import Forked

ROOT = Path(__file__).parents[2]
#: Run a test on Redis only, when the broker does not affect the result.
on_one_broker = pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
#: The most logs that a failed wait shows, and the characters of each.
MAX_LOGS = 3
LOG_TAIL = 3000
#: The workers that have been launched and not ended, by log, oldest first.
_launched: dict[Path, "Worker"] = {}


def until(condition: Callable[[], Any], seconds: float = 30.0, what: str = "") -> Any:
    """Poll `condition` and return its first true value. After `seconds`, fail with `what` and the workers' logs."""
    began = time.monotonic()
    while not (value := condition()):
        waited = time.monotonic() - began
        assert waited < seconds, f"not within {seconds:g} s: {what or _describe(condition)}{_read_log_tails()}"
        time.sleep(min(max(waited / 10, 0.05), 0.2))
    return value


def _describe(condition: Callable[[], Any]) -> str:
    try:
        return inspect.getsource(condition).strip()
    except OSError, TypeError:
        return repr(condition)


def _read_log_tails() -> str:
    workers = [worker for log, worker in list(_launched.items()) if log.exists()][-MAX_LOGS:]
    return "".join(f"\n\nThe end of {worker.log}:\n{worker.text()[-LOG_TAIL:]}" for worker in workers)


class State:
    """Queries for a job's effects, fence, inbox row and dead letter."""

    def __init__(self, url: str) -> None:
        self.engine: Engine = create_engine(
            make_url(url).set(drivername="postgresql+psycopg2"), isolation_level="AUTOCOMMIT", pool_pre_ping=True
        )
        self.sql("CREATE TABLE IF NOT EXISTS ledger (id bigserial PRIMARY KEY, job_id text, task text, note text)")

    def sql(self, statement: str, **parameters: Any) -> list[Any]:
        with self.engine.connect() as connection:
            result = connection.execute(text(statement), parameters)
            return list(result) if result.returns_rows else []

    def effects(self, job_id: str) -> int:
        return int(self.sql("SELECT count(*) FROM ledger WHERE job_id = :id", id=job_id)[0][0])

    def fence(self, job_id: str) -> str | None:
        rows = self.sql("SELECT state FROM core.processed_jobs WHERE job_id = :id", id=job_id)
        return rows[0][0] if rows else None

    def letter(self, job_id: str) -> Any:
        """Return the job's open dead letter, or None."""
        rows = self.sql("SELECT * FROM core.dead_letters WHERE job_id = :id AND resolved_at IS NULL", id=job_id)
        return rows[0] if rows else None

    def letters(self) -> list[Any]:
        return self.sql("SELECT * FROM core.dead_letters ORDER BY id")

    def inbox(self, job_id: str) -> Any:
        rows = self.sql("SELECT * FROM core.inbox WHERE job_id = :id", id=job_id)
        return rows[0] if rows else None

    def settled(self, job_id: str) -> bool:
        """Return whether the job is done or dead and has no inbox row."""
        ended = """
            SELECT FROM core.processed_jobs p WHERE job_id = :id AND state IN ('done', 'dead')
              AND NOT EXISTS (SELECT FROM core.inbox i WHERE i.job_id = p.job_id)
        """
        return bool(self.sql(ended, id=job_id))

    def running(self) -> int:
        """Count the handlers that are writing their effect, or have written it and not yet committed."""
        writers = """
            SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
            WHERE d.datname = current_database() AND relation = 'ledger'::regclass AND mode = 'RowExclusiveLock'
        """
        return len(self.sql(writers))

    @contextmanager
    def block_handlers(self) -> Iterator[None]:
        """Keep handlers waiting at their first effect until the block exits."""
        with self.engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
            connection.execute(text("LOCK TABLE ledger IN SHARE MODE"))
            yield

    def close(self) -> None:
        self.engine.dispose()


class Worker:
    """`celery worker` of `tests.rigs.apps.standard`, with its relay, in a process group of its own."""

    app = "tests.rigs.apps.standard"
    start_timeout = 120.0

    def __init__(self, broker: str, database: str, log: Path, *, concurrency: int = 2, **settings: Any) -> None:
        self.service = settings.pop("service", "tests")
        self.options = settings.pop("options", [])
        extra = settings.pop("environment", {})
        self.environment = os.environ | {
            "BROKER_URL": broker,
            "HARNESS_DATABASE_URL": database,
            "TEST_SETTINGS": json.dumps(settings),
            "TEST_SERVICE": self.service,
            "PYTHONWARNINGS": "default",
            **extra,
        }
        self.concurrency, self.log = concurrency, log
        self.process: subprocess.Popen[bytes] | Forked | None = None

    def start(self, seconds: float = 0.0, *, may_be_killed: bool = False) -> "Worker":
        """Start the worker and wait until it is ready or, with `may_be_killed`, until a fault has sent it SIGKILL."""
        process = self.launch()
        ready = f"worker ready, see {self.log}"
        start_timeout = max(seconds, self.start_timeout)
        try:
            until(lambda: self._is_ready() or process.poll() is not None, start_timeout, ready)
        except AssertionError:
            self.kill()
            raise
        status = process.poll()
        assert status is None or (may_be_killed and status == -signal.SIGKILL), self.text()[-3000:]
        return self

    def _is_ready(self) -> bool:
        """Where pools spawn, as on macOS, the worker says that it is ready seconds before its processes are."""
        log = self.log.read_bytes()[self.offset :].decode(errors="replace")
        is_spawning = billiard.get_start_method() != "fork" and "(prefork)" in log and "does not track" not in log
        return " ready." in log and (not is_spawning or log.count("pool process has started") >= self.concurrency)

    def launch(self) -> "subprocess.Popen[bytes] | Forked":
        """Start the worker without waiting."""
        command = ["-A", self.app, "worker", "-l", "INFO", "-n", f"{self.service}{id(self)}@test"]
        command += ["-c", str(self.concurrency), "--without-gossip", "--without-mingle", *self.options]
        with self.log.open("ab") as out:
            self.offset = out.tell()
        _launched[self.log] = self
        self.process = self._process(command)
        return self.process

    def _process(self, arguments: list[str]) -> "subprocess.Popen[bytes] | Forked":
        with self.log.open("ab") as out:
            return subprocess.Popen(
                [sys.executable, "-m", "celery", *arguments],
                cwd=ROOT,
                env=self.environment,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def text(self) -> str:
        return self.log.read_text(errors="replace")

    def has_logged(self, part: str) -> bool:
        return part in self.log.read_bytes()[self.offset :].decode(errors="replace")

    def wait_for_log(self, part: str) -> None:
        """Wait for a log line. An outcome is logged after its commit, so the database may show it first."""
        until(lambda: self.has_logged(part), 60, f"{part!r} in {self.log}")

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        """Send SIGKILL to the worker, its pool processes and its relay."""
        assert self.process is not None
        try:
            os.killpg(self.process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        self.process.wait(10)

    def terminate(self) -> None:
        """Begin a warm shutdown."""
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()

    def stop(self) -> None:
        """Request a warm shutdown, and kill the worker after 15 seconds."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(15)
            except subprocess.TimeoutExpired:
                pass
        self.end()

    def end(self) -> None:
        """Kill the worker if it was started. Teardown has no need for a slow warm shutdown."""
        _launched.pop(self.log, None)
        if self.process is not None:
            self.kill()

    def find_sidecar(self, role: str) -> psutil.Process:
        """Return the relay, receiver or watch process that the worker started last."""
        return psutil.Process(int(re.findall(rf"elected to run the {role}: pid (\d+)", self.text())[-1]))

    def children(self) -> list[int]:
        assert self.process is not None
        return [child.pid for child in psutil.Process(self.process.pid).children(recursive=True)]


class ForkedWorker(Worker):
    """A worker that starts faster. Unsuitable for testing startup or CELERY_* variables, which are read on import."""

    def _process(self, arguments: list[str]) -> "subprocess.Popen[bytes] | Forked":
        if "gevent" in arguments:  # it must patch the standard library before the first import
            return super()._process(arguments)
        return Forked(arguments, ROOT, self.environment, self.log)


def client(broker: str) -> Celery:
    """Create a producer app that has no harness and sends tasks by name."""
    app = Celery("client", broker=broker, set_as_current=False)
    app.conf.task_default_queue = "jobs"
    return app
