"""Jobs that enqueue other jobs. Workers load them with `-I tests.jobs.enqueue.jobs`."""

import os
import signal
import time

from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.standard import credit, effect, harness, quick


@harness.job(name="first", policy=quick)
def first(session: Session, job: Job, die: str = "", fail: int = 0) -> None:
    """Enqueue another job, then fail the first `fail` attempts. If `die` names a new file, crash once before commit."""
    effect(session, job)
    harness.enqueue(session, credit.s(points=7), job_id=f"{job.id}-next")
    if job.attempt <= fail:
        raise ValueError(f"try {job.attempt} fails")
    if die:
        try:
            os.close(os.open(die, os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


@harness.job(name="dual", policy=quick)
def dual(session: Session, job: Job, times: int = 2) -> None:
    """Send jobs, which is a dual write if `harness_send_on_commit` is off."""
    for _ in range(times):
        credit.delay(points=1)
    effect(session, job)


@harness.job(name="slow", policy=quick)
def slow(session: Session, job: Job, pause: float) -> None:
    effect(session, job)
    time.sleep(pause)
