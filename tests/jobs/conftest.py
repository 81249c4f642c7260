import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness


@pytest.fixture(scope="package")
def shared_database(servers):
    url = servers.databases().make()
    yield url
    servers.databases().drop(url)


@pytest.fixture
def harness(shared_database):
    app = Celery("jobs", broker="memory://", set_as_current=False)
    app.conf.update(task_always_eager=True, task_eager_propagates=True)
    harness = Harness(app, service="jobs", database_url=shared_database)
    with harness.database.begin() as session:
        session.execute(text("CREATE TABLE IF NOT EXISTS notes (key text PRIMARY KEY, tenant text); DELETE FROM notes"))
    yield harness
    harness.close()


@pytest.fixture
def job(harness):
    """The job decorator, without sharing the task with other tests' apps."""
    return lambda **options: harness.job(shared=False, **options)


@pytest.fixture
def notes(harness):
    def read():
        with harness.database.begin() as session:
            return dict(session.execute(text("SELECT key, tenant FROM notes")).all())

    return read
