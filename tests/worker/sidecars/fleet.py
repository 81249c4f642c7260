"""An app in the README's setups, for counting what its workers use. FLEET in the environment lists its variations."""

import fcntl
import json
import logging.config
import os
import sys
import threading
import time
from unittest.mock import Mock

from celery import Celery, signals
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, Job, Limit, Permanent, RetryLater
from harness.brokers import publisher
from harness.relay.loop import Relay
from tests.rigs.apps.adapters import configure_adapter, get_adapter

VARIATIONS = os.environ.get("FLEET", "").split()
INSERT = "INSERT INTO ledger (job_id) VALUES (%s)"

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", **json.loads(os.environ["TEST_SETTINGS"]))
sessions = sessionmaker(
    create_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
)
harness = Harness(app, track=["*"], **(configure_adapter() or {"sessions": sessions}))


def write(session, job_id):
    if get_adapter() == "django":
        from django.db import connection

        connection.cursor().execute(INSERT, [job_id])
    else:
        session.execute(text(INSERT % ":id"), {"id": job_id})


@app.task(name="plain", bind=True)
def plain(self):
    with sessions.begin() as session:
        write(session, self.request.id)
    raise ValueError("declined")


@harness.job(name="retried")
def retried(session: Session, job: Job) -> None:
    if job.attempt == 1:
        raise RetryLater(0.1)
    write(session, job.id)


@harness.job(name="stepwise", atomic=False, lock="one", limits=[Limit("few", concurrency=2)], status=True)
def stepwise(job: Job) -> None:
    job.progress(1)
    if job.attempt == 1:
        raise RetryLater(0.1)
    if get_adapter() == "django":
        write(None, job.id)
    else:
        with sessions.begin() as session:
            write(session, job.id)


@harness.job(name="locked", lock="one")
def locked(session: Session, job: Job) -> None:
    write(session, job.id)
    raise Permanent("declined")


if "reports" in VARIATIONS:

    @harness.job(name="report", can_replay=lambda session, arguments: True)
    def report() -> None:
        raise Permanent("no data")

    @harness.job(name="capped", max_in_flight=1)
    def capped() -> None: ...


if "late_client" in VARIATIONS:
    clients = []
    signals.worker_init.connect(lambda **_: clients.append("ready"), weak=False)

    @harness.job(name="report", can_replay=lambda session, arguments: clients[0] == "ready")
    def report_with_client() -> None:
        raise Permanent("no data")


if "file_lock" in VARIATIONS:

    @app.task(name="hold_lock")
    def hold_lock(path):
        with open(path) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            print("the lock is held", file=sys.__stderr__, flush=True)
            while not os.path.getsize(path):
                time.sleep(0.05)


if "connected" in VARIATIONS:
    other_engine = create_engine(sessions.kw["bind"].url)

    def find_backend():
        with other_engine.connect() as connection:
            return connection.scalar(text("SELECT pg_backend_pid()"))

    backend_at_import = find_backend()
    importer = os.getpid()

    def compare_backends(session, arguments):
        is_shared = os.getpid() != importer and find_backend() == backend_at_import
        print(f"the gate shares a connection: {is_shared}", file=sys.__stderr__, flush=True)
        return False

    @harness.job(name="report", can_replay=compare_backends)
    def report_with_engine() -> None:
        raise Permanent("no data")


if "late_tasks" in VARIATIONS:

    @signals.celeryd_init.connect
    def register(**_):
        app.task(name="late", lazy=False)(write)


if "late_subscriber" in VARIATIONS:
    signals.worker_init.connect(lambda **_: harness.events.subscribe(lambda event: None), weak=False)


def schedule():
    print(f"scheduler started in {os.getpid()}", file=sys.__stderr__, flush=True)
    threading.Event().wait()


if "thread" in VARIATIONS or ("worker_thread" in VARIATIONS and "worker" in sys.argv):
    threading.Thread(target=schedule, name="scheduler", daemon=True).start()


if "logging" in VARIATIONS:  # as django.setup() does, once the app has been imported
    LOGGING = {"version": 1, "loggers": {"celery.apps.worker": {}}}  # the tests wait for its "ready"
    for signal in (signals.import_modules, signals.worker_process_init):
        signal.connect(lambda **_: logging.config.dictConfig(LOGGING), weak=False)


if "crashing_relay" in VARIATIONS:
    Relay.step = lambda self: os._exit(1)


if "relay_without_broker" in VARIATIONS:
    publisher.connect = Mock(side_effect=ConnectionRefusedError)
