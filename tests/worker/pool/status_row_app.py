"""Jobs whose base class and receivers note each call, in a module that a dependency injector has inspected."""

import functools
import inspect
import os

from celery import signals
from sqlalchemy.orm import Session

from harness import Job, JobTask, Permanent
from tests.rigs.apps.shop import load, note


def define(shop):
    def record(job_id, value):
        with shop.sessions.begin() as session:
            note(session, job_id, value)

    class StatusTask(JobTask):
        def before_start(self, task_id, args, kwargs):
            record(task_id, "running")

        def on_success(self, retval, task_id, args, kwargs):
            record(task_id, f"done {retval!r:.20}")

        def on_failure(self, exc, task_id, args, kwargs, einfo):
            record(task_id, "failed")

    def with_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            with shop.sessions() as session:
                function(*args, db=session, **kwargs)
                session.commit()

        return wrapper

    task = functools.partial(shop.harness.app.task, shared=False)
    if "SHOP_SETTINGS" in os.environ:  # inspecting binds the class to the current app, and leaves its patches there
        inspect.getmembers(StatusTask)

    def report(outcome: str):
        if outcome == "fail":
            raise Permanent("no")
        return {"json": {"total": 3}, "large": "x" * 2**20, "object": range(3), "none": None}[outcome]

    task(name="report", base=StatusTask)(report)
    task(name="ignored", base=StatusTask, ignore_result=True)(report)
    task(name="unwatched", base=JobTask)(report)
    watched = task(name="watched", base=JobTask, lazy=False)(report)

    @signals.task_success.connect(sender=watched, weak=False)
    def note_result(sender, result, **_):
        record(sender.request.id, result)

    @shop.harness.job(name="supplied_twice", shared=False)
    @with_session
    def supplied_twice(n: int, db: Session): ...

    def with_session_first(function):
        return functools.wraps(function)(lambda *args: function(shop.sessions(), *args))

    @shop.harness.job(name="supplied_first", shared=False)
    @with_session_first
    def supplied_first(db: Session, n: int): ...

    @shop.harness.job(name="as_advised", shared=False, validate=False, defer_commits=True)
    @with_session
    def as_advised(job: Job, n: int, db):
        note(db, job.id, n)


if (app := load(define)) is not None:

    @signals.task_postrun.connect
    def log_end(task_id, **_):
        print(f"postrun of {task_id}")

    @signals.task_success.connect
    def observe_every_task(**_): ...
