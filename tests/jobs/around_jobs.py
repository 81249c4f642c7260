"""Class-based jobs, jobs with a custom `__call__`, and tasks that call jobs directly."""

from contextvars import ContextVar
from typing import Any

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, JobTask, Permanent

INSERT = text("INSERT INTO ledger (job_id, task, note) VALUES (:id, :task, :note)")
_context: ContextVar[str] = ContextVar("around", default="none")


class InContext(JobTask):
    """The pattern from Flask's documentation."""

    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        token = _context.set("context")
        try:
            return self.run(*args, **kwargs)
        finally:
            _context.reset(token)


class CallsSuper(JobTask):
    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        token = _context.set("super")
        try:
            return super().__call__(*args, **kwargs)
        finally:
            _context.reset(token)


class Inherited(JobTask):
    abstract = True

    def run(self, session: Session, job: Job, n: int = 0) -> int:
        session.execute(INSERT, {"id": self.request.id, "task": job.task, "note": str(n)})
        return n


class ByClass(Inherited):
    name = "by_class"


def install(app: Celery, harness: Harness) -> None:
    """Register the tasks."""

    @app.task(base=InContext, name="in_context")
    def in_context(n: int = 0) -> str:
        # Write outside the job's transaction, so that a second call would be visible.
        with harness.database.begin() as session:
            session.execute(INSERT, {"id": "in_context", "task": "in_context", "note": _context.get()})
        return _context.get()

    @app.task(base=CallsSuper, name="calls_super", bind=True)
    def calls_super(self: Any, session: Session, job: Job) -> str:
        session.execute(INSERT, {"id": self.request.id, "task": job.task, "note": _context.get()})
        return _context.get()

    app.register_task(ByClass())

    @harness.job(name="noted")
    def noted(session: Session, note: str) -> str:
        session.execute(INSERT, {"id": note, "task": "noted", "note": note})
        return note

    @app.task(name="goes_around", bind=True)
    def goes_around(self: Any, way: str) -> Any:
        """A plain task that runs a job without sending it."""
        if way == "replace":
            raise self.replace(noted.s(way))
        if way == "apply":
            return [noted.apply((way,), task_id="one").result for _ in range(2)]
        with harness.database.begin() as session:
            return noted(session, way) if way == "call" else noted.run(session, way)

    @harness.job(name="goes_around_in_a_job")
    def goes_around_in_a_job(session: Session, job: Job) -> None:
        noted(session, "called in a job")
        noted.apply(("applied in a job",), task_id=f"{job.id}-applied")
        raise Permanent("the first effect goes with this one's, the second stays")
