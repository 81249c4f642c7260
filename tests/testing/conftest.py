"""An in-process app on a fresh database."""

import itertools
from collections.abc import Iterator

import pytest
from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from harness import Harness
from harness.db.urls import with_driver

#: Loading that project's conftest.py would put its `shop` on the path of every worker that the tests start.
collect_ignore = ["rehearsal/project"]

_numbers = itertools.count(1)


@pytest.fixture
def harness_database_url(database: str) -> str:
    """Point the plugin's fixtures at the suite's server."""
    engine = create_engine(with_driver(database), poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ledger (id bigserial PRIMARY KEY, job_id text, note text)"))
        connection.execute(text("CREATE TABLE parents (id int PRIMARY KEY)"))
        connection.execute(text("CREATE TABLE children (parent int REFERENCES parents DEFERRABLE INITIALLY DEFERRED)"))
    return database


@pytest.fixture
def app() -> Iterator[Celery]:
    """An app whose broker and result backend are unreachable."""
    app = Celery("bank", broker="redis://127.0.0.1:1/0", backend="redis://127.0.0.1:1/1", set_as_current=False)
    app.conf.task_default_queue = "bank"
    yield app
    app.close()


@pytest.fixture
def harness(app: Celery, database: str) -> Iterator[Harness]:
    harness = Harness(app, service=f"bank{next(_numbers)}", database_url=database)
    yield harness
    harness.close()


@pytest.fixture
def harness_app(harness: Harness) -> Harness:
    return harness


@pytest.fixture
def elsewhere(harness_database_url: str) -> Iterator[Session]:
    """A separate connection, which sees only committed rows."""
    engine = create_engine(with_driver(harness_database_url), poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with Session(engine) as session:
        yield session
