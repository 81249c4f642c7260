"""A worker's app, and a second app whose tasks refer to themselves by their global names."""

from celery import Celery
from sqlalchemy import text

from tests.worker.spawning.factory import create_app
from tests.worker.spawning.tasks import SessionLocal

app = create_app()
library = Celery("library", broker="memory://", set_as_current=False)


def write_and_retry(task):
    with SessionLocal.begin() as session:
        values = {"id": task.request.id, "note": f"retry {task.request.retries} of {task.app.main}"}
        session.execute(text("INSERT INTO ledger VALUES (:id, :note)"), values)
    if not task.request.retries:
        raise task.retry(countdown=0)


@library.task(name="lazy")
def lazy():
    write_and_retry(lazy)


@library.task(name="registered", lazy=False)
def registered():
    write_and_retry(registered)
