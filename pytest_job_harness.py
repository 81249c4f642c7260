"""The pytest plugin: fixtures around `harness.testing`.

pytest imports every installed plugin at startup, so this module imports the harness only inside fixtures.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from celery import Celery
    from sqlalchemy import Connection
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    from harness import Harness
    from harness.testing.jobs import Jobs
    from harness.testing.servers import Servers
    from harness.testing.worker import Worker

_WORKERS = pytest.StashKey[list[Any]]()
_LINES = 100
_REHEARSAL = "harness rehearsal"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("harness_app", "The Celery app for the harness_* fixtures, as passed to `celery -A`.")
    parser.addini("harness_start_timeout", "The seconds that a test's worker may take to start.", default="60")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Any:
    """Mark tests for pytest-django, which creates a test database only for the tests that ask for one."""
    if _has_django():
        for item in items:
            names = set(getattr(item, "fixturenames", ()))
            if "harness_database_url" in names and not item.get_closest_marker("django_db"):
                item.add_marker(pytest.mark.django_db(transaction="harness_start_worker" in names))
    return (yield)


def _has_django() -> bool:
    conf = sys.modules.get("django.conf")
    return "pytest_django.plugin" in sys.modules and conf is not None and bool(conf.settings.configured)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Any:
    """Keep Alembic's account of the migrations out of the report of the test whose fixtures happen to run them."""
    logger = logging.getLogger("alembic.runtime")
    if "harness_app" not in getattr(item, "fixturenames", ()) or logger.level != logging.NOTSET:
        return (yield)
    logger.setLevel(logging.WARNING)
    try:
        return (yield)
    finally:
        logger.setLevel(logging.NOTSET)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Any:
    """Add the workers' logs to the report of a failed test, and their rehearsals to that of a passed one."""
    report = yield
    if report.passed and report.when == "call":
        rehearsals = (each for worker in item.stash.get(_WORKERS, ()) for each in worker.rehearsals)
        report.sections += [(_REHEARSAL, str(each)) for each in rehearsals]
    if report.failed:
        for worker in item.stash.get(_WORKERS, ()):
            tail = "\n".join(worker.text().splitlines()[-_LINES:])
            report.sections.append((f"harness worker's log, the last {_LINES} lines of {worker.log}", tail))
    return report


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """List the rehearsals that have passed, because a fault that was not verified or left out fails no test."""
    reports = terminalreporter.stats.get("passed", ())
    if summaries := [text for report in reports for title, text in report.sections if title == _REHEARSAL]:
        terminalreporter.section("rehearsals")
        terminalreporter.line("\n".join(summaries))


@pytest.fixture(scope="session")
def harness_app(pytestconfig: pytest.Config) -> str | Celery | Harness:
    """The app under test: its name for `celery -A`, the Celery object, or its Harness."""
    name: str = pytestconfig.getini("harness_app")
    if not name:
        raise pytest.UsageError(
            "harness_app is not set. Add it to pytest's configuration: harness_app = shop.celery:app. "
            "Or override the fixture harness_app in your conftest.py."
        )
    return name


@pytest.fixture(scope="session")
def harness_servers() -> Iterator[Servers]:
    """Embedded servers that start on demand and stop at the end of the test session."""
    from harness.testing.servers import Servers

    with Servers() as servers:
        yield servers


@pytest.fixture(scope="session")
def harness_database_url(
    request: pytest.FixtureRequest, harness_app: str | Celery | Harness, harness_servers: Servers
) -> Iterator[str]:
    """The URL of Django's test database, the configured database, or else an embedded one."""
    from harness.testing.application import reusing_connection

    if _has_django():
        request.getfixturevalue("django_db_setup")
    url = harness_servers.database_url(harness_app)
    with reusing_connection(url):
        yield url


@pytest.fixture(scope="session")
def harness_broker_url(harness_app: str | Celery | Harness, harness_servers: Servers) -> str:
    """The URL of the configured broker, or else of an embedded one."""
    return harness_servers.broker_url(harness_app)


@pytest.fixture
def harness_connection(
    request: pytest.FixtureRequest, harness_app: str | Celery | Harness, harness_database_url: str
) -> Iterator[Connection]:
    """A connection in a transaction that is rolled back after the test."""
    from harness.dev.environment import get_harness
    from harness.testing.application import open_test_engine

    with (
        open_test_engine(
            get_harness(harness_app), harness_database_url, request.function, request.fixturenames
        ) as engine,
        engine.connect() as connection,
    ):
        transaction = connection.begin()
        yield connection
        transaction.rollback()


@pytest.fixture
def harness_session(harness_app: str | Celery | Harness, harness_connection: Connection) -> Iterator[Session]:
    """A session on `harness_connection`. Its `commit()` only releases a savepoint, so tested code may call it."""
    from harness.dev.environment import get_harness
    from harness.testing.application import create_session

    with create_session(get_harness(harness_app), harness_connection) as session:
        yield session


@pytest.fixture
def harness_jobs(harness_app: str | Celery | Harness, harness_session: Session) -> Iterator[Jobs]:
    """A `Jobs` helper that runs jobs in the test's transaction and captures sent messages."""
    from harness.dev.environment import get_harness
    from harness.testing.application import uses_django
    from harness.testing.jobs import Jobs

    with Jobs(harness_app, None if uses_django(get_harness(harness_app)) else harness_session) as jobs:
        yield jobs


@pytest.fixture
def harness_async_session(harness_jobs: Jobs) -> Iterator[AsyncSession]:
    """An `AsyncSession` in the test's transaction, for any event loop. The app's async engine joins it too."""
    with harness_jobs.async_session() as session:
        yield session


@pytest.fixture
def harness_start_worker(
    request: pytest.FixtureRequest,
    harness_app: str | Celery | Harness,
    harness_database_url: str,
    harness_broker_url: str,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[..., Worker]]:
    """A function that takes `harness.testing.Worker` options and starts a worker, which stops after the test."""
    from harness.dev.environment import get_harness
    from harness.testing.worker import Worker

    if "harness_jobs" in request.fixturenames:
        raise pytest.UsageError("harness_jobs intercepts all messages, so a test cannot also use a real worker.")
    if not isinstance(harness_app, str):
        raise pytest.UsageError("harness_app must be a string, so that the worker process can import the app.")
    settings = get_harness(harness_app).settings
    known: dict[str, Any] = {"broker_url": harness_broker_url, "database_url": harness_database_url}
    known |= {"service": settings.service, "schema": settings.schema_name}
    known["start_timeout"] = _read_start_timeout(request.config)
    workers: list[Worker] = []
    request.node.stash[_WORKERS] = workers

    def start(**options: Any) -> Worker:
        folder: Path = tmp_path_factory.mktemp("harness-worker")
        worker = Worker(harness_app, folder, **(known | options))
        workers.append(worker)
        return worker.start()

    yield start
    for worker in workers:
        worker.stop()


def _read_start_timeout(config: pytest.Config) -> float:
    value = config.getini("harness_start_timeout")
    with suppress(ValueError):
        if 0 < (seconds := float(value)) < float("inf"):
            return seconds
    raise pytest.UsageError(f"harness_start_timeout must be a positive number of seconds, got {value!r}.")


@pytest.fixture
def harness_worker(harness_start_worker: Callable[..., Worker]) -> Worker:
    """A real worker with one pool process and a relay. Retry delays are capped at 0.2 s."""
    return harness_start_worker()
