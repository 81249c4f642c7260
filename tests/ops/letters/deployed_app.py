"""An app in two releases. In the first, each task fails in its own way. The second has the operator's fixes."""

import logging
import os
import signal
import time
from typing import Any

import tenacity
from celery import Celery
from kombu import Queue
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, NotReady, OutcomeUnknown, Permanent, Policy, RetryLater

ONE_ATTEMPT = Policy(stop=tenacity.stop_after_attempt(1), not_ready_deadline=0, reason="tests do not wait")
HOURLY = Policy(wait=tenacity.wait_fixed(3600), not_ready_wait=tenacity.wait_fixed(3600), reason="tests wake the job")
WRITE = text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)")
ERRORS = {"down": ConnectionError, "bug": Permanent, "early": NotReady, "unanswered": OutcomeUnknown}


def create_app(broker: str, database: str, *, is_fixed: bool) -> Celery:
    app = Celery("shop", broker=broker, set_as_current=False)
    queues = ["jobs", "hourly", "new" if is_fixed else "old"]
    app.conf.update(
        task_default_queue="jobs",
        task_queues=[Queue(name, routing_key=name) for name in queues],
        task_routes={"job.bank": {"queue": "hourly"}},
        task_create_missing_queues=False,
        harness_policies={"jobs": ONE_ATTEMPT, "old": ONE_ATTEMPT, "hourly": HOURLY},
        harness_relay_poll=0.25,
        harness_watch="off",
    )
    harness = Harness(app, database_url=database, track=["task*"], track_swallowed=["task"], sentry=False)

    def work(task: Any, fault: str) -> str:
        """Fail as the first release does, or return the time limit that applies."""
        limit = (task.request.timelimit or [None])[0] or task.time_limit
        if limit == 1:
            time.sleep(600)
        if not is_fixed and fault == "memory":
            os.kill(os.getpid(), signal.SIGKILL)
        if not is_fixed and fault in ERRORS:
            raise ERRORS[fault](fault)
        return str(limit)

    def job(self: Any, session: Session, job: Job, fault: str = "") -> None:
        session.execute(WRITE, {"id": job.id, "note": work(self, fault)})

    def task(self: Any, fault: str = "") -> None:
        try:
            note = work(self, fault)
        except Permanent:
            logging.getLogger("shop").exception("giving up")
            return
        with harness.database.engine.begin() as connection:
            connection.execute(WRITE, {"id": self.request.id, "note": note})

    for define, function in ((harness.job, job), (app.task, task)):
        define(name=function.__name__, bind=True, shared=False)(function)
        define(name=f"{function.__name__}.slow", bind=True, shared=False, time_limit=120 if is_fixed else 1)(function)
    harness.job(name="job.external", bind=True, shared=False, effects="external", time_limit=120)(job)
    harness.job(name="job.unique", bind=True, shared=False, unique="{fault}")(job)
    if is_fixed:
        harness.job(name="job.added", bind=True, shared=False)(job)

    @harness.job(name="job.typed", shared=False)
    def typed(session: Session, job: Job, order: str if is_fixed else int) -> None:
        session.execute(WRITE, {"id": job.id, "note": ""})

    @harness.job(name="job.bank", bind=True, shared=False, max_retries=1)
    def bank(self: Any, job: Job, answers: list[str]) -> None:
        match answers[job.attempt - 1] if is_fixed else "bug":
            case "later":
                raise RetryLater(3600)
            case "retry":
                raise self.retry(countdown=3600)
            case "retry an error":
                raise self.retry(exc=ConnectionError(), countdown=3600)
            case answer if answer in ERRORS:
                raise ERRORS[answer](answer)

    return app


if release := os.environ.get("SHOP_RELEASE"):
    app = create_app(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], is_fixed=release == "fixed")
