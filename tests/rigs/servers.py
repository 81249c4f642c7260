"""The servers that the tests run on: started when first asked for, shared, ended by pid.

A test that stops or kills a server takes one of its own: ``own_postgres`` and so on in conftest.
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
from harness.store.migrations import upgrade
from tests.rigs import pgbouncer
from tests.rigs.rabbitmq import HOW_TO_GET, RabbitMQ, find_server
from tests.rigs.tempdir import redirect_child_tempdir

__all__ = ["Databases", "Postgres", "RabbitMQ", "Servers", "Service", "Valkey", "run_sql"]

REDIS_DATABASES = 256
#: The database with the harness's tables that each PostgreSQL of the tests has from its start.
TEMPLATE = "harness_template"
#: A folder in memory: there a database is made and dropped in half of the processor's time.
MEMORY = Path("/dev/shm")
#: So many bytes must be free in it.
ENOUGH = 6_000_000_000
PREFIX = "harness-tests-"
S = TypeVar("S", bound=Service)


def rabbitmq_missing() -> str | None:
    """Why RabbitMQ tests can't run and how to change that, or None."""
    return None if os.environ.get("RABBITMQ_URL") or find_server() else HOW_TO_GET


def pgbouncer_missing() -> str | None:
    """The same of pgbouncer."""
    return None if pgbouncer.find_pgbouncer() else pgbouncer.HOW_TO_GET


def prometheus_missing() -> str | None:
    """Return how to install Prometheus, or None if it is installed."""
    installed = shutil.which("prometheus") and shutil.which("promtool")
    return None if installed else "prometheus is not installed (apt-get install prometheus)"


def skip_if_missing(reason: str | None) -> None:
    """Skip a test that needs a missing server without going through a marked fixture. CI skips nothing."""
    if reason and "PYTEST_CURRENT_TEST" in os.environ and os.environ.get("CI") != "true":
        sys.modules["pytest"].skip(f"not run: {reason}")


def with_database(url: str, name: str) -> str:
    """The same server's URL for another database (or virtual host)."""
    return urlunsplit(urlsplit(url)._replace(path=f"/{name}"))


def make_folder() -> tuple[Path, IO[str]]:
    """A folder for servers, and its lock: in memory, where there is enough, else among the temporary files."""
    if not (os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > ENOUGH):
        folder = Path(tempfile.mkdtemp(prefix=PREFIX))
        return folder, lock_folder(folder)
    for left in MEMORY.glob(f"{PREFIX}*"):  # by tests that were killed: memory is not given back by itself
        with suppress(ServiceError, OSError):
            if time.time() - left.stat().st_mtime > 60:
                lock_folder(left).close()
                shutil.rmtree(left)
    folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=MEMORY))
    return folder, lock_folder(folder)


def run_sql(url: str, statement: str | sql.Composable, *parameters: object) -> list[tuple[object, ...]]:
    """One statement in its own connection, outside a transaction; its rows."""
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description else []


class Databases:
    """Fresh databases on one server, copied from a template that has the harness's schema."""

    _numbers = itertools.count(1)

    def __init__(self, url: str) -> None:
        self._url = url
        self._template: str | None = None
        self._connection: psycopg2.extensions.connection | None = None

    def make(self) -> str:
        """A new, migrated database's URL."""
        if self._template is None:
            there = run_sql(self._url, "SELECT 1 FROM pg_database WHERE datname = %s", TEMPLATE)
            self._template = TEMPLATE if there else self._migrated()
            # The first connection to a database writes what each one needs to begin; the copies have that, too.
            run_sql(with_database(self._url, self._template), "SELECT 1")
        return with_database(self._url, self._create(self._template))

    def _migrated(self) -> str:
        name = self._create("template0")
        upgrade(with_database(self._url, name))
        return name

    def make_empty(self) -> str:
        """A new database without a schema."""
        return with_database(self._url, self._create("template0"))

    def drop(self, url: str) -> None:
        """Remove a database, with whoever is still connected."""
        name = urlsplit(url).path.lstrip("/")
        self._run(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))

    def close(self) -> None:
        """Remove the template."""
        if self._template is not None:
            self.drop(with_database(self._url, self._template))
        if self._connection is not None:
            self._connection.close()

    def _create(self, template: str) -> str:
        name = f"harness_test_{os.getpid()}_{next(self._numbers)}"
        command = sql.SQL("CREATE DATABASE {} TEMPLATE {}").format(sql.Identifier(name), sql.Identifier(template))
        self._run(command + sql.SQL(" STRATEGY FILE_COPY" if self._copies_files() else ""))
        return name

    def _run(self, command: sql.Composed) -> None:
        with self._connected().cursor() as cursor:
            cursor.execute(command)

    def _copies_files(self) -> bool:
        """PostgreSQL 15 and newer write the copy into their log, page by page, unless told otherwise."""
        return self._connected().server_version >= 150_000

    def _connected(self) -> psycopg2.extensions.connection:
        """A connection that is kept: most tests make a database, and a new connection costs as much as that."""
        if self._connection is None or self._connection.closed:
            self._connection = psycopg2.connect(self._url)
            self._connection.autocommit = True
        return self._connection


class PreparedPostgres:
    """A stopped PostgreSQL with TEMPLATE, made once for all sessions that run side by side; `folder` is common to them.

    A server that begins as a copy of it is ready a second of a processor sooner.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "postgres"
        with (folder / "postgres.start").open("w") as making:
            fcntl.flock(making, fcntl.LOCK_EX)
            if not self._folder.exists():
                self._make(folder / "postgres.new")

    def copy_to(self, folder: Path) -> Path:
        """Give a new server's folder the data, and their password."""
        folder.mkdir(mode=0o700, parents=True)
        subprocess.run(["cp", "-a", str(self._folder / "data"), str(folder)], check=True)
        password = json.loads((self._folder / "state.json").read_text())["password"]
        write_secret(folder / "state.json", json.dumps({"password": password}))
        return folder

    def _make(self, draft: Path) -> None:
        with Postgres(draft, fsync=False) as server:
            # To prove a password, a client hashes it 4096 times: half of what a connection costs.
            again = sql.SQL("SET scram_iterations = 1; ALTER ROLE harness PASSWORD {}")
            run_sql(server.url, again.format(sql.Literal(server.password)))
            run_sql(server.url, sql.SQL("CREATE DATABASE {}").format(sql.Identifier(TEMPLATE)))
            upgrade(with_database(server.url, TEMPLATE))
        draft.rename(self._folder)


class SharedRabbitMQ:
    """One RabbitMQ for all sessions that run side by side: it takes seven seconds of a processor to boot.

    `folder` is common to them. The first one that asks starts the server, and ends it when no other has it in use.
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
        """Leave it; who has started it waits for the others, and may end it then."""
        if self._starts:
            fcntl.flock(self._users, fcntl.LOCK_EX)
            self._address.unlink()
        self._users.close()


def end_on_sigterm() -> None:
    """For a campaign: end with an exit, so that the servers and workers that it has started end as well."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


class Servers:
    """What one test session has started. `together`: a folder that it has in common with those side by side."""

    def __init__(self, together: Path | None = None) -> None:
        redirect_child_tempdir()
        self._folder, self._lock = make_folder()
        self._running: list[Service] = []
        self._shared: dict[str, Service] = {}
        self._databases: Databases | None = None
        self._together = together or self._folder
        self._rabbitmq: SharedRabbitMQ | None = None
        self._prepared: PreparedPostgres | None = None
        self._numbers = itertools.count(1)

    def own_postgres(self, **settings: str) -> Postgres:
        """A started PostgreSQL for one test alone; without fsync."""
        if self._prepared is None:
            self._prepared = PreparedPostgres(self._together)
        copy_to = self._prepared.copy_to
        return self._start(lambda folder: Postgres(copy_to(folder), fsync=False, settings=settings))

    def own_redis(self) -> Valkey:
        """A started Redis-protocol broker for one test alone."""
        return self._start(lambda folder: Valkey(folder, fsync=False, databases=REDIS_DATABASES))

    def own_rabbitmq(self, settings: str = "") -> RabbitMQ:
        """A started RabbitMQ for one test alone; `settings`: its application's environment, as Erlang terms."""
        skip_if_missing(None if find_server() else HOW_TO_GET)
        return self._start(lambda folder: RabbitMQ(folder, settings))

    def own_pgbouncer(self, url: str) -> pgbouncer.PgBouncer:
        """A started pgbouncer in front of the database `url`, for one test alone."""
        skip_if_missing(pgbouncer_missing())
        return self._start(lambda folder: pgbouncer.PgBouncer(folder, url))

    def discard(self, service: Service) -> None:
        """End a server and remove its data."""
        if isinstance(service, RabbitMQ):
            service.kill()  # its good order takes six seconds
        service.stop()
        self._running.remove(service)
        shutil.rmtree(service.folder)

    def postgres_url(self) -> str:
        """A superuser's URL of the shared server."""
        return os.environ.get("HARNESS_TEST_DATABASE_URL") or self._share("postgres", self.own_postgres).url

    def databases(self) -> Databases:
        """Fresh databases on the shared server."""
        if self._databases is None:
            self._databases = Databases(self.postgres_url())
        return self._databases

    def redis_url(self) -> str:
        """An emptied database of the shared server: another one at each call."""
        if url := os.environ.get("HARNESS_TEST_REDIS_URL"):
            return url
        number = next(self._numbers) % REDIS_DATABASES
        url = with_database(self._share("redis", self.own_redis).url, str(number))
        with Redis.from_url(url) as client:
            client.flushdb()
        return url

    def rabbitmq_url(self) -> str:
        """A fresh virtual host of the shared server; with RABBITMQ_URL that one, which is not emptied."""
        if url := os.environ.get("RABBITMQ_URL"):
            return url
        return self.rabbitmq().add_vhost(f"test{os.getpid()}-{next(self._numbers)}")

    def rabbitmq(self) -> RabbitMQ:
        """The shared RabbitMQ. Only its virtual hosts may be changed: other sessions use it as well."""
        if self._rabbitmq is None:
            skip_if_missing(None if find_server() else HOW_TO_GET)
            self._rabbitmq = SharedRabbitMQ(self._together, self.own_rabbitmq)
        return self._rabbitmq.server

    def rabbitmq_api(self) -> str:
        """The URL of the management API of the shared server, with its user; of RABBITMQ_URL's at the usual port."""
        server = self._rabbitmq.server if self._rabbitmq else None
        parts = urlsplit(server.url if server else os.environ["RABBITMQ_URL"])
        port = server.http_port if server else 15672
        return f"http://{parts.username}:{parts.password}@{parts.hostname}:{port}/api/"

    def close_rabbitmq_url(self, url: str) -> None:
        """Remove what ``rabbitmq_url`` made."""
        if self._rabbitmq is not None:
            self._rabbitmq.server.remove_vhost(urlsplit(url).path.lstrip("/"))

    def close(self) -> None:
        """End everything."""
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
                # A port that was free a moment ago may be another test's by now.
                if attempt == 2:
                    raise
                continue
            self._running.append(service)
            return service
        raise AssertionError  # the last attempt returns or raises
