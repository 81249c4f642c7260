"""An app that only tracks, and whose task lists the patches in its process."""

import json
import logging
import os
import threading
from pathlib import Path

from celery import Celery
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness
from harness.transaction.misuse import bypass

app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", **json.loads(os.environ["TEST_SETTINGS"]))
engine = create_engine(make_url(os.environ["APP_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
harness = Harness(app, sessions=sessionmaker(engine), track=["*"])


def define_job():
    @harness.job(name="late")
    def late(session: Session) -> None: ...


@app.task(name="list_patches")
def list_patches(how):
    if how == "define_job":
        define_job()
    app.tasks["harness.seal"].run()  # the harness's own work in a pool process
    with engine.connect() as connection:
        connection.execute(text("SELECT 1"))
        connection_class = type(connection.connection.dbapi_connection)
    patches = {
        "send_task": hasattr(Celery.send_task, "__wrapped__"),
        "log_filters": bool(logging.getLogger("multiprocessing").filters),
        "session_listener": event.contains(Session, "after_transaction_create", bypass._note_session),
        "pool": "connect" in vars(engine.pool),
        "connection_class": connection_class.__module__.startswith("harness"),
        "threads": hasattr(threading.Thread.start, "__wrapped__"),
    }
    found = json.dumps(sorted(name for name, is_patched in patches.items() if is_patched))
    Path(os.environ["FOLDER"], list_patches.request.id).write_text(found)
