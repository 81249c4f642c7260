"""Worker module: one handler as single, `together=` and `Batch` jobs, which journal their calls and successes."""

import os
import signal
import time
import traceback
from typing import Annotated, Any

import sentry_sdk
from celery import current_task, signals
from kombu.utils.json import register_type
from pydantic import AfterValidator
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness import Batch, Job, Permanent
from tests.rigs.apps.production import note
from tests.rigs.apps.standard import effect, harness, once
from tests.rigs.sentry import MAJOR


def work(session: Session, job: Job, action: str) -> str | None:
    note(job.id, "handler")
    bundled = any(frame.name == "run_bundle" for frame in traceback.extract_stack())
    effect(session, job, f"{os.getpid()} {session.scalar(text('SELECT pg_current_xact_id()'))} {bundled}")
    if action == "fail":
        raise Permanent("failed")
    if action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "slow":
        time.sleep(0.4)
    return action or None


def work_batch(session: Session, actions: Batch[str]) -> str | None:
    return [work(session, job, action) for job, action in zip(actions.jobs, actions, strict=True)][-1]


harness.job(name="first", policy=once)(work)
harness.job(name="second", policy=once)(work)
harness.job(name="together", policy=once, together=20)(work)
harness.job(name="limited", policy=once, together=20, soft_time_limit=2)(work)
harness.job(name="batch", policy=once)(work_batch)


@harness.job(name="validates", policy=once, together=20)
def validates_slowly(session: Session, job: Job, seconds: Annotated[float, AfterValidator(time.sleep)]) -> None:
    work(session, job, "")


@harness.job(name="instrumented", policy=once, together=20)
def instrumented(session: Session, job: Job, action: str) -> None:
    sentry_sdk.set_tag(f"own-{action}", "yes")
    if MAJOR >= 3:  # whose spans have no tags
        sentry_sdk.set_attribute(f"own-{action}", "yes")
    sentry_sdk.add_breadcrumb(category="own", message=action)
    event.listen(session, "after_commit", lambda _: note(current_task.request.id, "after commit"))
    work(session, job, action)


class Counter:
    """Decoded by looking up its current value, as in kombu's example for Django models."""

    value = 0


register_type(Counter, "counter", repr, lambda _: Counter.value)


@harness.job(name="increments", policy=once)
def increments(session: Session, job: Job, value: Any) -> int:
    work(session, job, "")
    Counter.value = value + 1
    return Counter.value


@signals.task_success.connect
def on_success(sender, **_):
    with harness.database.engine.connect() as connection:
        rows = connection.scalar(text("SELECT count(*) FROM ledger WHERE job_id = :id"), {"id": sender.request.id})
    note(sender.request.id, f"success with {rows} committed")
