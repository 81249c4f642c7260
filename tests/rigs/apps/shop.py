"""An app that is configured as in the README, for tests that add their own jobs and share one worker."""

import json
import os
import re
from contextlib import closing, contextmanager
from typing import NamedTuple

from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import scoped_session, sessionmaker

from harness import Harness
from harness.testing import failpoints
from tests.rigs.workers import ForkedWorker, State, until


class Shop(NamedTuple):
    harness: Harness
    sessions: sessionmaker
    state: State = None
    worker: ForkedWorker = None
    #: The harness has this in place of `sessions`, if `define.is_scoped` is set.
    scoped: scoped_session = None

    def __getattr__(self, name):
        return self.harness.app.tasks[name]

    def notes(self, job_id):
        return [note for (note,) in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=job_id)]

    def wait_for_outcomes(self, job_id, count):
        """Wait until the worker has logged that many outcomes of the job, and return them."""

        def read():
            return re.findall(rf"\] (completed|duplicate|stale|dead|deferred) job_id={job_id} ", self.worker.text())

        until(lambda: len(read()) >= count, 60)
        return read()

    def arm(self, point, fault, job_id):
        return failpoints.arm(self.worker.log.parent, point, fault, job_id)


def note(session, job_id, value):
    session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)"), {"id": job_id, "note": str(value)})


def build(define, broker, database, settings):
    app = Celery("shop", broker=broker, set_as_current=False)
    app.conf.update(task_default_queue="shop", task_time_limit=300, **settings)
    sessions = sessionmaker(create_engine(make_url(database).set(drivername="postgresql+psycopg2")))
    scoped = scoped_session(sessions) if getattr(define, "is_scoped", False) else None
    shop = Shop(Harness(app, sessions=scoped or sessions), sessions, scoped=scoped)
    define(shop)
    return shop


def load(define):
    """Return the app in a worker that `run` has started, and otherwise None."""
    if "SHOP_SETTINGS" not in os.environ:
        return None
    database = os.environ.pop("HARNESS_DATABASE_URL")
    app = build(define, os.environ["BROKER_URL"], database, json.loads(os.environ["SHOP_SETTINGS"])).harness.app
    app.set_default()
    failpoints.install()
    return app


@contextmanager
def run(define, servers, folder, broker="redis", **settings):
    """Start a worker on the module of `define`, which must set `app = load(define)`."""
    database = servers.databases().make()
    url = servers.redis_url() if broker == "redis" else broker
    environment = {"SHOP_SETTINGS": json.dumps(settings), failpoints.VARIABLE: str(folder), "C_FORCE_ROOT": "1"}
    worker = ForkedWorker(url, database, folder / "worker.log", environment=environment)
    worker.app = define.__module__
    shop = build(define, url, database, settings)
    with closing(State(database)) as state, closing(shop.harness), shop.harness.app:
        worker.start()
        try:
            yield shop._replace(state=state, worker=worker)
        finally:
            worker.end()
            shop.sessions.kw["bind"].dispose()
