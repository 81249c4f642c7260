"""A test suite on SQLite keeps passing when a task starts to call `once()`."""

import os
from contextlib import closing

import pytest
from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from harness import Harness, UsageError
from tests.rigs.forked import celery

DJANGO_SUITE = """
import sys, unittest
import django
from celery import Celery
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    DATABASES={"default": database}, INSTALLED_APPS=["harness.contrib.django"], JOB_HARNESS_APP="suite",
    CELERY_HARNESS_SKIP_ONCE_ON_SQLITE=sys.argv[1] == "skip",
)
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
from harness import Harness
harness = Harness(app, database="django", track=["*"])
sys.modules["suite"] = sys.modules[__name__]
django.setup()
from django.db import transaction
from django.test import TestCase
from django.test.runner import DiscoverRunner

@app.task
def publish():
    with transaction.atomic():
        return harness.once("publish")

class Tests(TestCase):
    def test_direct(self):
        assert publish() is True

    def test_eager(self):
        assert publish.apply(throw=True).get() is True

class Runner(DiscoverRunner):
    def build_suite(self, *args, **kwargs):
        return unittest.defaultTestLoader.loadTestsFromTestCase(Tests)

Runner().run_tests([])
"""


@pytest.fixture
def make_task():
    engine = create_engine("sqlite://")
    sessions = sessionmaker(engine)
    app = Celery("shop", broker="memory://", set_as_current=False)

    def make(**settings):
        harness = Harness(app, sessions=sessions, track=["*"], **settings)

        @app.task(shared=False)
        def publish():
            with sessions.begin() as session:
                return harness.once(session, "publish")

        return publish

    with closing(app):
        yield make
    engine.dispose()


def test_direct_call_performs_the_step(make_task):
    assert make_task()() is True


def test_run_with_an_id_names_the_setting(make_task):
    with pytest.raises(UsageError, match="harness_skip_once_on_sqlite"):
        make_task().apply(throw=True)


def test_setting_covers_every_way_to_call_a_task(make_task):
    publish = make_task(skip_once_on_sqlite=True)
    assert [publish(), publish.run(), publish.apply(throw=True).get()] == [True, True, True]


def test_setting_leaves_postgresql_fenced(database):
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(app, database_url=database, skip_once_on_sqlite=True)) as harness:
        answers = []
        for _ in range(2):
            with harness.database.begin() as session:
                answers.append(harness.once(session, "publish", job_id="order-1"))
    assert answers == [True, False]


@pytest.mark.process
@pytest.mark.parametrize(("mode", "summary"), [("skip", "\nOK\n"), ("fence", "FAILED (errors=1)")])
def test_django_suite(mode, summary, tmp_path):
    (tmp_path / "suite.py").write_text(DJANGO_SUITE)
    done = celery(["suite.py", mode], os.environ, tmp_path)
    assert "Ran 2 tests" in done.stderr, done.stderr
    assert summary in done.stderr, done.stderr
