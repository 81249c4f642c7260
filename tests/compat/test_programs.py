"""Application code that worked on an earlier release still does."""

import inspect
import subprocess
import sys
from contextlib import closing

import pytest
from celery import Celery, Task
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, JobTask

MARK = text("SET LOCAL application_name = 'marked'")


class NamesParameter(Task):
    def __call__(self, db, key, limit, **kwargs):
        db.scalar(text("SELECT set_config('application_name', 'marked', true)"))
        return super().__call__(db, key, limit, **kwargs)


class ReadsPosition(JobTask):
    def __call__(self, *args, **kwargs):
        args[0].execute(MARK)
        return self.run(*args, **kwargs)


class SearchesByType(JobTask):
    def __call__(self, *args, **kwargs):
        mark(next(each for each in args if isinstance(each, Session)))
        return super().__call__(*args, **kwargs)


class BindsSignature(JobTask):
    def __call__(self, *args, **kwargs):
        mark(inspect.signature(self.run).bind(*args, **kwargs).arguments["db"])
        return super().__call__(*args, **kwargs)


class OptsIn(JobTask):
    inject_into_call = True

    def __call__(self, *args, **kwargs):
        mark(args[0])
        return super().__call__(*args, **kwargs)


def mark(session):
    session.execute(MARK)


def handler(db: Session, key: str, limit: int = 3, *, job: Job):
    return db.scalar(text("SHOW application_name")), key, limit, job.attempt


@pytest.fixture
def harness(database):
    with (
        Celery("programs", broker="memory://", set_as_current=False) as app,
        closing(Harness(app, database_url=database)) as made,
    ):
        yield made


@pytest.mark.parametrize("base", [NamesParameter, ReadsPosition, SearchesByType, BindsSignature, OptsIn])
def test_base_class_that_uses_the_session_receives_it(harness, base):
    task = harness.job(base=base, shared=False)(handler)
    assert task.apply(["a"]).get() == task.apply(kwargs={"key": "a"}).get() == ("marked", "a", 3, 1)


@pytest.mark.parametrize(("parent", "options"), [(Task, {}), (JobTask, {"inject_into_call": False})])
def test_base_class_with_its_own_session_receives_the_sent_call(harness, parent, options):
    class Base(parent):
        def __call__(self, *args, **kwargs):
            with Session() as session:
                return session.is_active, args, kwargs, self.run(*args, **kwargs)[1]

    assert harness.job(base=Base, shared=False, **options)(handler).apply(["a"]).get() == (True, ("a",), {}, "a")


@pytest.mark.process
def test_submodules_are_attributes_after_a_bare_import():
    code = "import harness as h; print(h.core.errors.Permanent.__name__, h.store.database.DatabaseAway.__name__)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "Permanent DatabaseUnavailable\n"
