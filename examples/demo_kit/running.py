"""Start and stop the demo's database, broker and worker."""

import contextlib
import os
import re
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from kombu import Connection
from sqlalchemy import NullPool, create_engine, text

from harness.brokers.postgresql import is_postgresql_url
from harness.core.text import masked
from harness.db.urls import with_driver
from harness.dev.postgres import Postgres
from harness.dev.process import ProcessTree
from harness.dev.valkey import Valkey

ROOT = Path(__file__).resolve().parents[2]
OUTCOMES = ("completed", "duplicate", "stale", "deferred", "dead")
#: Seconds without progress after which a demo fails.
PATIENCE = 75.0
#: Seconds in which a configured broker must answer.
CONNECT_TIMEOUT = 5.0
_LINE = re.compile(rf"\] ({'|'.join(OUTCOMES)}) job_id=(\S+) ")
_READY = re.compile(r" ready\.$", re.M)


class DemoError(Exception):
    """A wait timed out or a process exited."""


class Progress:
    """Tell a stalled wait from a slow one."""

    def __init__(self) -> None:
        self._count = 0
        self._changed_at = time.monotonic()

    def has_stopped(self, count: int) -> bool:
        """Return whether `count`, a measure of the work done, has been the same for PATIENCE seconds."""
        if count != self._count:
            self._count = count
            self._changed_at = time.monotonic()
        return time.monotonic() - self._changed_at > PATIENCE


@dataclass(frozen=True, slots=True)
class Servers:
    """The servers of a run. `service` also names its queue and schema."""

    database: str
    broker: str
    service: str
    folder: Path


@contextmanager
def open_servers(echo: Callable[[str], None]) -> Iterator[Servers]:
    """Provide a unique schema and queue, on the configured servers or on embedded ones."""
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="harness-demo-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        database = _use_variable("HARNESS_DATABASE_URL", _connect_to_database, echo)
        broker = _use_variable("CELERY_BROKER_URL", _connect_to_broker, echo)
        if database is None:
            database = stack.enter_context(Postgres(folder / "postgres", fsync=False)).url
            echo("PostgreSQL: an embedded one")
        if broker is None:
            broker = stack.enter_context(Valkey(folder / "valkey", fsync=False)).url
            echo("broker: an embedded Valkey")
        service = f"ledger_demo_{secrets.token_hex(4)}"
        stack.enter_context(_schema(database, service))
        yield Servers(_in_schema(database, service), broker, service, folder)


def _use_variable(name: str, connect: Callable[[str], None], echo: Callable[[str], None]) -> str | None:
    """Return the URL in an environment variable, if it is set. Raise DemoError unless its server answers."""
    if not (url := os.environ.get(name, "").strip()):
        return None
    try:
        connect(url)
    except Exception as error:  # the types vary by driver
        reason = masked(str(error).partition("\n")[0]).rstrip(".")
        raise DemoError(
            f"cannot connect to the server in {name}: {reason}. Start it, or unset {name} to use an embedded one"
        ) from error
    echo(f"using the server in {name}")
    return url


def _connect_to_database(url: str) -> None:
    create_engine(with_driver(url), poolclass=NullPool, connect_args={"connect_timeout": 15}).connect().close()


def _connect_to_broker(url: str) -> None:
    if is_postgresql_url(url):
        return
    timeouts = dict.fromkeys(("socket_connect_timeout", "socket_timeout"), CONNECT_TIMEOUT)
    with Connection(url, connect_timeout=CONNECT_TIMEOUT, transport_options=timeouts) as connection:
        connection.ensure_connection(max_retries=url.count(";"), interval_start=0, interval_step=0)


def _in_schema(database: str, name: str) -> str:
    """Return the database URL with `name` as its search path."""
    url = with_driver(database)
    given = url.query.get("options", "")
    options = f"{given if isinstance(given, str) else ' '.join(given)} -csearch_path={name}".strip()
    return url.update_query_dict({"options": options}).render_as_string(hide_password=False)


@contextmanager
def _schema(database: str, name: str) -> Iterator[None]:
    """Create a schema for the run, and drop it afterwards."""
    engine = create_engine(with_driver(database), isolation_level="AUTOCOMMIT", pool_pre_ping=True)
    try:
        with engine.connect() as connection:
            connection.execute(text(f"CREATE SCHEMA {name}"))
        yield
    finally:
        with contextlib.suppress(Exception), engine.connect() as connection:
            connection.execute(text(f"DROP SCHEMA {name} CASCADE"))
        engine.dispose()


def environment(servers: Servers) -> dict[str, str]:
    """Return the environment variables that point the app at `servers`."""
    return {
        "HARNESS_DATABASE_URL": servers.database,
        "CELERY_BROKER_URL": servers.broker,
        "DEMO_SERVICE": servers.service,
        "DEMO_SCHEMA": servers.service,
    }


class Program:
    """A `celery` command that runs for the duration of a `with` block."""

    def __init__(self, servers: Servers, name: str, *arguments: str) -> None:
        self.name, self.log = name, servers.folder / f"{name}.log"
        command = [sys.executable, "-m", "celery", *arguments]
        env = os.environ | environment(servers) | {"PYTHONUNBUFFERED": "1", "PYTHONPATH": str(ROOT)}
        self._process = ProcessTree(command, folder=ROOT, log=self.log, death_signal=signal.SIGKILL, env=env)

    def wait_for(self, line: re.Pattern[str]) -> re.Match[str]:
        """Wait for a matching log line. Raises ServiceError with the end of the log."""
        found = self._process.wait_until(lambda: line.search(self.text()), PATIENCE, f"the {self.name} is ready")
        assert found is not None
        return found

    def get_error(self) -> str | None:
        """Return an error message if the program has failed."""
        status = self._process.poll()
        return None if status is None else f"the {self.name} ended with status {status}:\n{self.text()[-2000:]}"

    def text(self) -> str:
        """Return the log so far."""
        return self.log.read_text(errors="replace")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Request a warm shutdown, and kill the program after 10 s."""
        self._process.end(10)


class Worker(Program):
    """A worker with two processes and a relay, whose log records each outcome."""

    def __init__(self, servers: Servers, app: str) -> None:
        options = ["--concurrency=2", "--loglevel=INFO", f"--hostname={servers.service}@%h"]
        super().__init__(servers, "worker", "-A", app, "worker", *options, "--without-gossip", "--without-mingle")

    def wait_until_ready(self) -> None:
        """Wait until the worker consumes. Raises ServiceError with the end of its log."""
        self.wait_for(_READY)

    def outcomes(self) -> list[tuple[str, str]]:
        """Return `(outcome, job_id)` for each delivery so far."""
        return [(found[1], found[2]) for found in _LINE.finditer(self.text())]
