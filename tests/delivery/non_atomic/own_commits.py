"""Tasks that depend on their own commits. `MODE` runs them as plain tasks or as jobs with `atomic=False`."""

import os
from contextvars import ContextVar
from pathlib import Path

from celery import Celery, Task
from sqlalchemy import create_engine, event, make_url, orm, text

from harness import Harness, JobTask
from tests.rigs.apps.environment import take_database_url

engine = create_engine(make_url(take_database_url()).set(drivername="postgresql+psycopg2"))
SessionLocal = orm.scoped_session(orm.sessionmaker(engine))
UNIT_OF_WORK = ContextVar("unit_of_work", default=None)
app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"


class UnitOfWork(Task):
    """Sends the tasks that were collected during the call."""

    def __call__(self, *args, **kwargs):
        token = UNIT_OF_WORK.set(pending := [])
        try:
            return super().__call__(*args, **kwargs)
        finally:
            UNIT_OF_WORK.reset(token)
            SessionLocal.remove()
            for signature in pending:
                signature.delay()
            note("ended")


options = {"base": UnitOfWork}
if os.environ["MODE"] == "job":
    Harness(app, sessions=SessionLocal, watch="off", send_on_commit=True)
    options = {"base": type("UnitOfWorkJob", (UnitOfWork, JobTask), {}), "atomic": False, "retry": ()}


def note(what, connection=None):
    if connection is None:
        with engine.begin() as own:
            return note(what, own)
    return connection.execute(text("INSERT INTO ledger (job_id, note) VALUES ('all', :note)"), {"note": what})


@app.task(name="consumes_upload", **options)
def consumes_upload(path):
    note(Path(path).read_text(), SessionLocal)
    SessionLocal.commit()
    os.unlink(path)
    raise OSError("the thumbnail could not be made")


def record_event(name):
    if SessionLocal().in_transaction():
        event.listen(SessionLocal(), "after_commit", lambda _: note(name), once=True)
    else:
        note(name)


@app.task(name="records_events", **options)
def records_events():
    record_event("started")
    note("row", SessionLocal)
    record_event("written")
    SessionLocal.commit()
    raise OSError("the next step failed")


@app.task(name="sends_after_commit", **options)
def sends_after_commit():
    event.listen(SessionLocal(), "after_commit", lambda _: UNIT_OF_WORK.get().append(follows_up.s()))
    note("row", SessionLocal)
    SessionLocal.commit()


@app.task(name="follows_up")
def follows_up():
    note("follow-up")
