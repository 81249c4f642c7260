"""The job without the harness."""

from collections.abc import Callable
from typing import Any

from celery import Celery, Task
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.common import RETRIES, register
from benchmarks.apps.ledger import LEDGER_ROWS, columns, new_engine, write

FENCE = text("INSERT INTO bench.seen (job_id) VALUES (:job_id) ON CONFLICT DO NOTHING")


def unfenced(app: Celery) -> None:
    """A plain task. A message delivered twice takes effect twice."""
    credit, accident = committing(new_engine())
    register(app.task, credit, accident, **RETRIES)


def committing(engine: Engine) -> tuple[Callable[..., None], Callable[..., None]]:
    """Return the two functions of a variant that commits by itself."""

    def credit(account_id: int, points: int, sent: float, pause: float = 0.0) -> None:
        with Session(engine) as session, session.begin():
            write(session, account_id, points, sent, pause)

    def accident(kind: str, number: int) -> None:
        with Session(engine) as session, session.begin():
            credit_with(session, kind, number)

    return credit, accident


def handwritten(app: Celery) -> None:
    """A plain task that inserts its ID into a table in the same transaction as its effect."""
    engine = new_engine()

    def is_new(session: Session, task: Task) -> bool:
        result: Any = session.execute(FENCE, {"job_id": task.request.id})
        return bool(result.rowcount)

    def credit(self: Task, account_id: int, points: int, sent: float) -> None:
        with Session(engine) as session, session.begin():
            if is_new(session, self):
                write(session, account_id, points, sent)

    def accident(self: Task, kind: str, number: int) -> None:
        with Session(engine) as session, session.begin():
            if is_new(session, self):
                credit_with(session, kind, number)

    register(app.task, credit, accident, bind=True, **RETRIES)


def batches(app: Celery) -> None:
    """celery-batches: one call and one statement for up to 100 messages."""
    from celery_batches import Batches

    engine = new_engine()

    def credit(requests: list[Any]) -> None:
        with Session(engine) as session, session.begin():
            session.execute(LEDGER_ROWS, columns([request.kwargs for request in requests]))

    def accident(requests: list[Any]) -> None:
        for request in requests:
            try:
                with Session(engine) as session, session.begin():
                    credit_with(session, **request.kwargs)
            except RuntimeError:  # celery-batches has no automatic retries: the task resends the request
                app.send_task("bench.accident", kwargs=request.kwargs, countdown=1, task_id=request.id)

    register(app.task, credit, accident, base=Batches, typing=False, flush_every=100, flush_interval=1)
