"""A custom `__call__` receives the injected arguments only with `inject_into_call`."""

import inspect
from contextlib import closing

import pytest
from celery import Celery, Task
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, JobTask, UsageError

MARK = text("SET LOCAL application_name = 'marked'")


class NamesParameter(Task):
    def __call__(self, db, key, limit, **kwargs):
        db.scalar(text("SELECT set_config('application_name', 'marked', true)"))
        return super().__call__(db, key, limit, **kwargs)


class BindsSignature(JobTask):
    def __call__(self, *args, **kwargs):
        mark(inspect.signature(self.run).bind(*args, **kwargs).arguments["db"])
        return super().__call__(*args, **kwargs)


class ReadsPosition(JobTask):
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


@pytest.mark.parametrize("parent", [Task, JobTask])
def test_base_class_with_its_own_session_receives_the_sent_call(harness, parent):
    class Base(parent):
        def __call__(self, *args, **kwargs):
            with Session() as session:
                return session.is_active, args, kwargs, self.run(*args, **kwargs)[1]

    assert harness.job(base=Base, shared=False)(handler).apply(["a"]).get() == (True, ("a",), {}, "a")


@pytest.mark.parametrize("base", [NamesParameter, ReadsPosition, BindsSignature])
def test_base_class_receives_the_session_with_the_option(harness, base):
    task = harness.job(base=type("Base", (base,), {"inject_into_call": True}), shared=False)(handler)
    assert task.apply(["a"]).get() == task.apply(kwargs={"key": "a"}).get() == ("marked", "a", 3, 1)


def test_call_that_names_an_injected_parameter_without_the_option_is_rejected(harness):
    with pytest.raises(UsageError, match=r"NamesParameter.__call__ has the parameter 'db'.* inject_into_call = True"):
        harness.job(base=NamesParameter, shared=False)(handler)


def test_call_that_names_a_sent_parameter_needs_no_option(harness):
    class Base(Task):
        def __call__(self, key, *args, **kwargs):
            return key, super().__call__(key, *args, **kwargs)[2]

    assert harness.job(base=Base, shared=False)(handler).apply(["a"]).get() == ("a", 3)
