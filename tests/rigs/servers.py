"""Test servers, started on first use and shared by the session.

A test that stops or kills a server must use a private one, such as the `own_postgres` fixture.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from typing import IO, TypeVar
from urllib.parse import urlsplit, urlunsplit

import psycopg2
from psycopg2 import sql
from redis import Redis

from harness.dev.postgres import Postgres
from harness.dev.process import ServiceError
from harness.dev.server import Service, lock_folder, write_secret
from harness.dev.valkey import Valkey
from harness.schema.migrations import upgrade
from harness.schema.revisions import newest_revision
from tests.rigs import pgbouncer
from tests.rigs.rabbitmq import INSTALL_HINT, RabbitMQ, find_server
from tests.rigs.rabbitmq4 import RabbitMQ4, rabbitmq4_missing
from tests.rigs.tempdir import redirect_child_tempdir

__all__ = ["Databases", "Postgres", "RabbitMQ", "Servers", "Service", "Template", "Valkey", "run_sql"]

REDIS_DATABASES = 256
#: The migrated template database on every test server.
TEMPLATE = "harness_template"
#: Creating and dropping a database takes half the CPU time on tmpfs.
TMPFS = Path("/dev/shm")
#: Free bytes required to use it.
MIN_FREE_BYTES = 6_000_000_000
PREFIX = "harness-tests-"
S = TypeVar("S", bound=Service)


def rabbitmq_missing() -> str | None:
    """Return how to install RabbitMQ, or None if it is available."""
    return None if os.environ.get("RABBITMQ_URL") or find_server() else INSTALL_HINT


def pgbouncer_missing() -> str | None:
    """Return how to install PgBouncer, or None if it is installed."""
    return None if pgbouncer.find_pgbouncer() else pgbouncer.INSTALL_HINT


def prometheus_missing() -> str | None:
    """Return how to install Prometheus, or None if it is installed."""
    installed = shutil.which("prometheus") and shutil.which("promtool")
    return None if installed else "prometheus is not installed (apt-get install prometheus)"


def skip_if_missing(reason: str | None) -> None:
    """Skip a test that needs a missing server without going through a marked fixture. CI skips nothing."""
    if reason and "PYTEST_CURRENT_TEST" in os.environ and os.environ.get("CI") != "true":
        sys.modules["pytest"].skip(f"not run: {reason}")


def with_database(url: str, name: str) -> str:
    """Return `url` with another database or virtual host."""
    return urlunsplit(urlsplit(url)._replace(path=f"/{name}"))


def get_name(url: str) -> str:
    """Return the database or virtual host of `url`."""
    return urlsplit(url).path.lstrip("/")


def make_folder() -> tuple[Path, IO[str]]:
    """Create and lock a directory for server data, on tmpfs if there is enough space."""
    if not (os.access(TMPFS, os.W_OK) and shutil.disk_usage(TMPFS).free > MIN_FREE_BYTES):
        folder = Path(tempfile.mkdtemp(prefix=PREFIX))
        return folder, lock_folder(folder)
    for left in TMPFS.glob(f"{PREFIX}*"):  # left by killed runs
        with suppress(ServiceError, OSError):
            if time.time() - left.stat().st_mtime > 60:
                lock_folder(left).close()
                shutil.rmtree(left)
    folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=TMPFS))
    return folder, lock_folder(folder)


def run_sql(url: str, statement: str | sql.Composable, *parameters: object) -> list[tuple[object, ...]]:
    """Run one statement on a new autocommit connection and return its rows."""
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description is not None else []


@dataclass(frozen=True)
class Template:
    """A migrated database from which others are copied. `encoding` is the server's by default."""

    revision: str = newest_revision()
    schemas: tuple[str, ...] = ("core",)
    encoding: str = ""

    def precedes(self, other: Template) -> bool:
        """Return whether migrations alone turn this template into `other`."""
        return self.revision < other.revision and replace(self, revision=other.revision) == other


CURRENT = Template()


class Databases:
    """Fresh databases on one server. Each template is migrated once, since a copy takes a fiftieth of that time."""

    _numbers = itertools.count(1)

    def __init__(self, url: str) -> None:
        self._url = url
        self._templates: dict[Template, str] = {}
        self._connection: psycopg2.extensions.connection | None = None

    def make(self, template: Template = CURRENT) -> str:
        """Create a migrated database and return its URL."""
        return self._copy(self._prepare(template), self._choose_name())

    def make_empty(self, encoding: str = "") -> str:
        """Create a database without the schema and return its URL."""
        options = sql.SQL(" ENCODING {} LOCALE 'C'").format(sql.Literal(encoding)) if encoding else sql.SQL("")
        return self._copy("template0", self._choose_name(), options)

    def reset(self, url: str, template: Template) -> None:
        """Replace a database with a copy of `template`, at the same URL."""
        self.drop(url)
        self._copy(self._prepare(template), get_name(url))

    def drop(self, url: str) -> None:
        """Drop a database and disconnect its clients."""
        self._run(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(get_name(url))))

    def close(self) -> None:
        """Remove the templates."""
        for name in self._templates.values():
            self.drop(with_database(self._url, name))
        if self._connection is not None:
            self._connection.close()

    def _prepare(self, template: Template) -> str:
        """Return the name of a template's database, after creating it if necessary."""
        if template not in self._templates:
            name = TEMPLATE if template == CURRENT and self._exists(TEMPLATE) else self._migrate(template)
            # The first connection writes the relation cache file, which the copies then inherit.
            run_sql(with_database(self._url, name), "SELECT 1")
            self._templates[template] = name
        return self._templates[template]

    def _exists(self, name: str) -> bool:
        return bool(run_sql(self._url, "SELECT 1 FROM pg_database WHERE datname = %s", name))

    def _migrate(self, template: Template) -> str:
        if earlier := [each for each in self._templates if each.precedes(template)]:
            url = self.make(max(earlier, key=attrgetter("revision")))
        else:
            url = self.make_empty(template.encoding)
        for schema in template.schemas:
            upgrade(url, schema, template.revision)
        return get_name(url)

    def _choose_name(self) -> str:
        return f"harness_test_{os.getpid()}_{next(self._numbers)}"

    def _copy(self, source: str, name: str, *options: sql.Composable) -> str:
        command = sql.SQL("CREATE DATABASE {} TEMPLATE {}").format(sql.Identifier(name), sql.Identifier(source))
        strategy = sql.SQL(" STRATEGY FILE_COPY" if self._copies_files() else "")
        self._run(sql.Composed([command, *options, strategy]))
        return with_database(self._url, name)

    def _run(self, command: sql.Composed) -> None:
        with self._connected().cursor() as cursor:
            cursor.execute(command)

    def _copies_files(self) -> bool:
        """Whether FILE_COPY must be requested: PostgreSQL 15 and newer default to the slower WAL_LOG."""
        return self._connected().server_version >= 150_000

    def _connected(self) -> psycopg2.extensions.connection:
        """Return a cached connection. Connecting costs as much as creating a database."""
        if self._connection is None or self._connection.closed:
            self._connection = psycopg2.connect(self._url)
            self._connection.autocommit = True
        return self._connection


class PreparedPostgres:
    """A data directory with TEMPLATE, built once in `folder` for all parallel sessions. Copying it avoids initdb."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "postgres"
        with (folder / "postgres.start").open("w") as making:
            fcntl.flock(making, fcntl.LOCK_EX)
            if not self._folder.exists():
                self._make(folder / "postgres.new")

    def copy_to(self, folder: Path) -> Path:
        """Copy the data and password into a new server's directory."""
        folder.mkdir(mode=0o700, parents=True)
        subprocess.run(["cp", "-a", str(self._folder / "data"), str(folder)], check=True)
        password = json.loads((self._folder / "state.json").read_text())["password"]
        write_secret(folder / "state.json", json.dumps({"password": password}))
        return folder

    def _make(self, draft: Path) -> None:
        with Postgres(draft, fsync=False) as server:
            # The default of 4096 SCRAM iterations is half the cost of a connection. PostgreSQL 16 added the setting.
            if run_sql(server.url, "SELECT 1 FROM pg_settings WHERE name = 'scram_iterations'"):
                again = sql.SQL("SET scram_iterations = 1; ALTER ROLE harness PASSWORD {}")
                run_sql(server.url, again.format(sql.Literal(server.password)))
            run_sql(server.url, sql.SQL("CREATE DATABASE {}").format(sql.Identifier(TEMPLATE)))
            upgrade(with_database(server.url, TEMPLATE))
        draft.rename(self._folder)


class SharedRabbitMQ:
    """One RabbitMQ for all parallel sessions that share `folder`, because it is slow to boot.

    The first session to need the server starts it, and stops it once the others have finished.
    """

    def __init__(self, folder: Path, start: Callable[[], RabbitMQ]) -> None:
        self._address = folder / "rabbitmq.json"
        self._users: IO[str] = (folder / "rabbitmq.users").open("w")
        fcntl.flock(self._users, fcntl.LOCK_SH)
        with (folder / "rabbitmq.start").open("w") as starting:
            fcntl.flock(starting, fcntl.LOCK_EX)
            self._starts = not self._address.exists()
            if self._starts:
                self.server = start()
                self._address.write_text(json.dumps([self.server.port, self.server.http_port, self.server.password]))
            else:
                self.server = RabbitMQ(folder)
                self.server.port, self.server.http_port, self.server.password = json.loads(self._address.read_text())

    def close(self) -> None:
        """Release the server. The session that started it waits for the others."""
        if self._starts:
            fcntl.flock(self._users, fcntl.LOCK_EX)
            self._address.unlink()
        self._users.close()


def end_on_sigterm() -> None:
    """Raise SystemExit on SIGTERM, so that a campaign stops its servers and workers."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


class Servers:
    """The servers of one test session. `shared_folder` is a directory shared with parallel sessions."""

    def __init__(self, shared_folder: Path | None = None) -> None:
        redirect_child_tempdir()
        self._folder, self._lock = make_folder()
        self._running: list[Service] = []
        self._shared: dict[str, Service] = {}
        self._databases: Databases | None = None
        self._shared_folder = shared_folder or self._folder
        self._rabbitmq: SharedRabbitMQ | None = None
        self._prepared: PreparedPostgres | None = None
        self._numbers = itertools.count(1)

    def own_postgres(self, **settings: str) -> Postgres:
        """Start a private PostgreSQL without fsync."""
        if self._prepared is None:
            self._prepared = PreparedPostgres(self._shared_folder)
        copy_to = self._prepared.copy_to
        return self._start(lambda folder: Postgres(copy_to(folder), fsync=False, settings=settings))

    def own_redis(self) -> Valkey:
        """Start a private Valkey."""
        return self._start(lambda folder: Valkey(folder, fsync=False, databases=REDIS_DATABASES))

    def own_rabbitmq(self, settings: str = "") -> RabbitMQ:
        """Start a private RabbitMQ. `settings` holds extra configuration as Erlang terms."""
        skip_if_missing(None if find_server() else INSTALL_HINT)
        return self._start(lambda folder: RabbitMQ(folder, settings))

    def own_rabbitmq4(self) -> RabbitMQ:
        """Start a private RabbitMQ 4."""
        skip_if_missing(rabbitmq4_missing())
        return self._start(RabbitMQ4)

    def own_pgbouncer(self, url: str, size: int = 3) -> pgbouncer.PgBouncer:
        """Start a private PgBouncer with `size` server connections to the database `url`."""
        skip_if_missing(pgbouncer_missing())
        return self._start(lambda folder: pgbouncer.PgBouncer(folder, url, size))

    def discard(self, service: Service) -> None:
        """Stop a server and remove its data."""
        if isinstance(service, RabbitMQ):
            service.kill()  # a graceful shutdown takes six seconds
        service.stop()
        self._running.remove(service)
        shutil.rmtree(service.folder)

    def postgres_url(self) -> str:
        """Return a superuser URL for the shared server."""
        return os.environ.get("HARNESS_TEST_DATABASE_URL") or self._share("postgres", self.own_postgres).url

    def databases(self) -> Databases:
        """Return the database factory of the shared server."""
        if self._databases is None:
            self._databases = Databases(self.postgres_url())
        return self._databases

    def redis_url(self) -> str:
        """Return the URL of a different empty database on the shared server at each call."""
        if url := os.environ.get("HARNESS_TEST_REDIS_URL"):
            return url
        number = next(self._numbers) % REDIS_DATABASES
        url = with_database(self._share("redis", self.own_redis).url, str(number))
        with Redis.from_url(url) as client:
            client.flushdb()
        return url

    def rabbitmq_url(self) -> str:
        """Return the URL of a new virtual host, or RABBITMQ_URL if it is set. The latter is not emptied."""
        if url := os.environ.get("RABBITMQ_URL"):
            return url
        return self.rabbitmq().add_vhost(f"test{os.getpid()}-{next(self._numbers)}")

    def rabbitmq(self) -> RabbitMQ:
        """The shared RabbitMQ. Only its virtual hosts may be changed: other sessions use it as well."""
        if self._rabbitmq is None:
            skip_if_missing(None if find_server() else INSTALL_HINT)
            self._rabbitmq = SharedRabbitMQ(self._shared_folder, self.own_rabbitmq)
        return self._rabbitmq.server

    def rabbitmq_api(self) -> str:
        """Return the management API's URL, with credentials. For RABBITMQ_URL, assume the default port."""
        server = self._rabbitmq.server if self._rabbitmq else None
        parts = urlsplit(server.url if server else os.environ["RABBITMQ_URL"])
        port = server.http_port if server else 15672
        return f"http://{parts.username}:{parts.password}@{parts.hostname}:{port}/api/"

    def close_rabbitmq_url(self, url: str) -> None:
        """Remove a virtual host that `rabbitmq_url` created."""
        if self._rabbitmq is not None:
            self._rabbitmq.server.remove_vhost(get_name(url))

    def close(self) -> None:
        """Stop all servers and remove their data."""
        if self._databases is not None and "postgres" not in self._shared:
            self._databases.close()
        if self._rabbitmq is not None:
            self._rabbitmq.close()
        for service in reversed(self._running[:]):
            self.discard(service)
        shutil.rmtree(self._folder)
        self._lock.close()

    def _share(self, name: str, make: Callable[[], Service]) -> Service:
        if name not in self._shared:
            self._shared[name] = make()
        return self._shared[name]

    def _start(self, make: Callable[[Path], S]) -> S:
        for attempt in range(3):
            service = make(self._folder / f"server{next(self._numbers)}")
            try:
                service.start()
            except ServiceError:
                # Another test may have taken the free port.
                if attempt == 2:
                    raise
                continue
            self._running.append(service)
            return service
        raise AssertionError  # the last attempt returns or raises
