"""Shared fixtures, markers and the report of missing servers. README.md lists the fixtures."""

from __future__ import annotations

import gc
import logging
import os
import subprocess
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis
from celery import Celery
from celery.app.log import Logging
from hypothesis import settings
from kombu.transport import memory

from harness.schema import migrations
from tests.rigs.browser import Browser, chromium_missing
from tests.rigs.browser import running as browser_running
from tests.rigs.dead_letters import Place
from tests.rigs.nginx import nginx_missing
from tests.rigs.pgbouncer import PgBouncer
from tests.rigs.rabbitmq4 import rabbitmq4_missing
from tests.rigs.servers import (
    Databases,
    Postgres,
    RabbitMQ,
    Servers,
    Service,
    Template,
    Valkey,
    pgbouncer_missing,
    prometheus_missing,
    rabbitmq_missing,
    run_sql,
)
from tests.rigs.tempdir import redirect_child_tempdir
from tests.rigs.workers import ForkedWorker, State, Worker, client
from tests.suites import plugin as suites

# Show the compared values when an assertion in one of these helpers fails.
pytest.register_assert_rewrite(
    "tests.canvas.cancellation",
    "tests.compat.migration.in_flight",
    "tests.compat.migration.sessions",
    "tests.delivery.ordering.outcomes",
    "tests.dev.running",
    "tests.features.sources.intake",
    "tests.ops.audit.tampering",
    "tests.ops.console.isolation",
    "tests.ops.metrics.scraping",
)
# On a busy machine any example may take long.
settings.register_profile("tests", deadline=None)
settings.load_profile("tests")
# Without cached bytecode, each of hundreds of subprocesses would recompile the package.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
BROKERS = [
    pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    pytest.param("redis", marks=pytest.mark.redis),
]
HERE = Path(__file__).parent
NOT_RUN = pytest.StashKey[list[str]]()
#: For each marker: the fixtures that imply it, a display name and a function that reports a missing installation.
OPTIONAL_SERVERS: dict[str, tuple[set[str], str, Callable[[], str | None]]] = {
    "rabbitmq": ({"rabbitmq_url", "own_rabbitmq"}, "RabbitMQ", rabbitmq_missing),
    "rabbitmq4": ({"rabbitmq4"}, "RabbitMQ 4", rabbitmq4_missing),
    "browser": ({"browser"}, "browser", chromium_missing),
    "pgbouncer": ({"pgbouncer"}, "pgbouncer", pgbouncer_missing),
    "nginx": (set(), "nginx", nginx_missing),
    "prometheus": (set(), "Prometheus", prometheus_missing),
}


def pytest_addoption(parser: pytest.Parser) -> None:
    suites.add_options(parser)


def pytest_configure(config: pytest.Config) -> None:
    redirect_child_tempdir()
    if getattr(config.option, "dist", "no") == "no":  # otherwise xdist's workers collect
        gc.disable()  # speeds up collection by a fifth
    config.addinivalue_line("markers", "rabbitmq: needs RabbitMQ (marked by the fixtures)")
    config.addinivalue_line("markers", "pgbouncer: needs pgbouncer (marked by the fixture)")
    config.addinivalue_line("markers", "rabbitmq4: needs RabbitMQ 4 from conda-forge")
    config.addinivalue_line("markers", "nginx: needs nginx")
    config.addinivalue_line("markers", "prometheus: needs prometheus and promtool")
    config.addinivalue_line("markers", "browser: needs chromium (marked by the fixture)")
    config.addinivalue_line("markers", "redis: runs on a Redis-protocol broker (marked by the fixtures)")
    config.addinivalue_line("markers", "process: starts a process itself, not through a fixture of conftest")
    config.addinivalue_line("markers", "unit: no server, no process (marked by conftest); what `make check` runs")
    config.addinivalue_line("markers", "slow: waits for timeouts or starts many processes; not in `make test`")
    suites.configure(config)
    suites.default_to_short_suite(config)
    given = [name for name in ("HARNESS_TEST_REDIS_URL", "RABBITMQ_URL") if name in os.environ]
    if given and getattr(config.option, "numprocesses", None):
        raise pytest.UsageError(f"{' and '.join(given)}: parallel tests cannot share a server. Use make test JOBS=0.")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests. Deselect those whose server is missing, or fail in CI."""
    for item in items:
        needs = {"servers", "browser"} & set(getattr(item, "fixturenames", ()))
        if not needs and not item.get_closest_marker("process") and item.path.is_relative_to(HERE):
            item.add_marker("unit")
        for marker, (fixtures, _, _) in OPTIONAL_SERVERS.items():
            if fixtures & set(getattr(item, "fixturenames", ())):
                item.add_marker(marker)
    suites.mark_suites(items)
    if config.option.markexpr == "not extended":  # which needs no optional server
        return
    messages = []
    for marker, (_, name, why_missing) in OPTIONAL_SERVERS.items():
        missing = why_missing()
        needing = [item for item in items if item.get_closest_marker(marker)]
        if missing is None or not needing:
            continue
        messages.append(f"not run: {len(needing)} {name} tests: {missing}")
        config.hook.pytest_deselected(items=needing)
        items[:] = [item for item in items if item not in needing]
    if messages and os.environ.get("CI") == "true":
        raise pytest.UsageError("\n".join(messages))
    config.stash[NOT_RUN] = messages
    if hasattr(config, "workeroutput"):
        config.workeroutput["not_run"] = messages


def pytest_collection_finish() -> None:
    os.environ.pop("PYTEST_ADDOPTS", None)  # not meant for the pytest processes that tests start
    # Rescanning the imported modules would cost the garbage collector a tenth of the run.
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    gc.enable()


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Pass the report of missing servers from an xdist worker to the controller."""
    node.config.stash[NOT_RUN] = getattr(node, "workeroutput", {}).get("not_run", [])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> Iterator[None]:
    """Name the tests that were left out, after all other summaries."""
    yield
    for message in config.stash.get(NOT_RUN, []):
        terminalreporter.write_line(message, yellow=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Fail a unit test that starts a process."""

    def refuse(*_: object, **__: object) -> None:
        pytest.fail("this starts a process: mark it with @pytest.mark.process, which keeps it out of `make check`")

    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("unit"):
            patch.setattr(subprocess.Popen, "__init__", refuse)
            patch.setattr(BaseProcess, "start", refuse)
        return (yield)


@pytest.fixture(scope="session", autouse=True)
def _close_redis_sockets() -> Iterator[None]:
    """Keep each Redis socket referenced until its connection closes it, and close the rest at the end.

    Celery's result backend never closes its connections, and a closing kombu channel reconnects to restore messages.
    Both rely on redis-py's finalizer. Within a reference cycle the socket may be finalized first, and its
    ResourceWarning would fail whichever test is running.
    """
    sockets, connect = [], redis.Connection._connect

    def connect_and_record(connection: redis.Connection) -> Any:
        sockets.append(opened := connect(connection))
        return opened

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(redis.Connection, "_connect", connect_and_record)
        yield
        gc.collect()
    for opened in sockets:
        opened.close()


@pytest.fixture(scope="session")
def shared_folder(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A temporary folder that all processes of a parallel run share."""
    folder = tmp_path_factory.getbasetemp()
    return folder.parent if hasattr(pytestconfig, "workerinput") else folder


@pytest.fixture(scope="session")
def servers(shared_folder: Path) -> Iterator[Servers]:
    started = Servers(shared_folder)
    yield started
    started.close()


@pytest.fixture(scope="session")
def postgres_url(servers: Servers) -> str:
    return servers.postgres_url()


@pytest.fixture
def database(servers: Servers) -> Iterator[str]:
    url = servers.databases().make()
    yield url
    servers.databases().drop(url)


@pytest.fixture
def place(database: str) -> Iterator[Place]:
    made = Place(database)
    yield made
    made.database.dispose()


@pytest.fixture
def empty_database(servers: Servers) -> Iterator[str]:
    url = servers.databases().make_empty()
    yield url
    servers.databases().drop(url)


@pytest.fixture
def create_tables(servers: Servers, empty_database: str) -> Callable[[str], None]:
    """Return a function that replaces `empty_database` with one that has been migrated to a revision."""
    return lambda revision: servers.databases().reset(empty_database, Template(revision))


@pytest.fixture
def old_grants(database: str) -> Iterator[Callable[[], None]]:
    """Return a function after which new connections to `database` have only the privileges that schema 0028 needed."""
    [(name,)] = run_sql(database, "SELECT current_database()")
    role = f"old_{name}"

    def restrict() -> None:
        migrations.downgrade(database, revision="0028")
        for what in ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA"):
            run_sql(database, f"GRANT ALL ON {what} core, public TO {role}")
        migrations.upgrade(database)
        run_sql(database, f'ALTER DATABASE "{name}" SET role = {role}')

    run_sql(database, f"CREATE ROLE {role}")
    yield restrict
    run_sql(database, f'SET ROLE NONE; ALTER DATABASE "{name}" RESET role; DROP OWNED BY {role}; DROP ROLE {role}')


@pytest.fixture
def redis_url(servers: Servers) -> str:
    return servers.redis_url()


@pytest.fixture
def rabbitmq_url(servers: Servers) -> Iterator[str]:
    url = servers.rabbitmq_url()
    yield url
    servers.close_rabbitmq_url(url)


@pytest.fixture(params=BROKERS)
def broker_url(request: pytest.FixtureRequest, servers: Servers) -> str:
    url: str = request.getfixturevalue(f"{request.param}_url")
    return url


@pytest.fixture
def own_postgres(servers: Servers) -> Iterator[Postgres]:
    service = servers.own_postgres()
    yield service
    servers.discard(service)


@pytest.fixture
def own_database(own_postgres: Postgres) -> str:
    return Databases(own_postgres.url).make()


@pytest.fixture
def own_redis(servers: Servers) -> Iterator[Valkey]:
    service = servers.own_redis()
    yield service
    servers.discard(service)


@pytest.fixture
def own_rabbitmq(servers: Servers) -> Iterator[RabbitMQ]:
    service = servers.own_rabbitmq()
    yield service
    servers.discard(service)


@pytest.fixture
def pgbouncer(servers: Servers, database: str) -> Iterator[PgBouncer]:
    service = servers.own_pgbouncer(database)
    yield service
    servers.discard(service)


@pytest.fixture(params=BROKERS)
def own_broker(request: pytest.FixtureRequest, servers: Servers) -> Service:
    service: Service = request.getfixturevalue(f"own_{request.param}")
    return service


@pytest.fixture(scope="module")
def _chromium() -> Iterator[Browser]:
    # Playwright's event loop occupies this thread, so session scope would break other async tests.
    with browser_running() as browser:
        yield browser


@pytest.fixture
def browser(_chromium: Browser) -> Iterator[Browser]:
    yield _chromium
    _chromium.forget()
    _chromium.page_errors.clear()


@pytest.fixture
def state(database: str) -> Iterator[State]:
    made = State(database)
    yield made
    made.close()


@pytest.fixture
def start_worker(broker_url: str, database: str, state: State, tmp_path: Path) -> Iterator[Callable[..., Worker]]:
    """Return a function that starts a worker on `broker_url` and `database`. Kill the workers afterwards."""
    started: list[Worker] = []

    def start(**options: Any) -> Worker:
        worker = ForkedWorker(broker_url, database, tmp_path / f"worker{len(started)}.log", **options)
        started.append(worker)
        return worker.start()

    yield start
    for worker in started:
        worker.end()


@pytest.fixture
def worker(start_worker: Callable[..., Worker]) -> Worker:
    return start_worker()


@pytest.fixture
def sender(broker_url: str) -> Iterator[Celery]:
    app = client(broker_url)
    yield app
    app.close()


@pytest.fixture
def told_to(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Make workers record their hook calls, and return the file (see `tests.rigs.apps.recorded_hooks`)."""
    path = tmp_path / "told"
    path.touch()
    monkeypatch.setenv("TOLD", str(path))
    return path


@pytest.fixture
def odd_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make workers register the jobs in `tests.rigs.apps.odd_jobs`."""
    monkeypatch.setenv("ODD_JOBS", "1")


@pytest.fixture
def no_redelivery(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Redis from delivering a message twice on a slow machine, in tests that never lose a worker."""
    monkeypatch.setenv("TEST_VISIBILITY_TIMEOUT", "300")


@pytest.fixture(scope="module", autouse=True)
def _empty_memory_broker() -> None:
    """Drop the messages that earlier modules left in kombu's in-memory broker, which all apps share."""
    memory.Channel.queues.clear()


@pytest.fixture(scope="module", autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo the logging that Celery sets up when a command runs in this process, so that no later module inherits it."""
    names = (None, "celery", "celery.task", "multiprocessing", "harness")
    before = [(log, log.level, log.propagate, [*log.handlers]) for log in map(logging.getLogger, names)]
    with mock.patch.object(Logging, "_setup", Logging._setup):
        yield
    logging.captureWarnings(False)
    for log, level, propagate, handlers in before:
        log.setLevel(level)
        log.propagate, log.handlers = propagate, handlers
