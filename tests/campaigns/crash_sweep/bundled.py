"""Worker module: the sweep's jobs for each way of bundling, and a record of where each fault happened."""

import os
import sys
import traceback
from pathlib import Path

from greenlet import getcurrent
from sqlalchemy.orm import Session

from harness import Batch, Job, Permanent
from harness.features.bundles import shared_transaction
from harness.testing import failpoints
from tests.rigs.apps.standard import effect, harness, quick

# After a failed COMMIT, a task shares no transaction for half a second. The next run may begin sooner, and must share.
shared_transaction.FIRST_BACKOFF = 0.0


def work(session: Session, job: Job, behaviour: str) -> None:
    effect(session, job)
    if behaviour == "dead":
        raise Permanent("cannot succeed")
    if behaviour == "retried" and job.attempt == 1:
        raise ValueError("the first attempt fails")


harness.job(name="sweep.bundle", policy=quick)(work)
harness.job(name="sweep.together", policy=quick, together=10)(work)


@harness.job(name="sweep.batch", policy=quick)
def batch(session: Session, behaviours: Batch[str]) -> None:
    for job, behaviour in zip(behaviours.jobs, behaviours, strict=True):
        work(session, job, behaviour)


def record_stack_and_fail(fault, point, job_id, fail=failpoints._fail):
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    caller = getcurrent()
    while caller := caller.parent:  # an async job runs in a greenlet, which has a stack of its own
        frames += (frame for frame, _ in traceback.walk_stack(caller.gr_frame))
    names = [f"{frame.f_globals.get('__name__')} {frame.f_code.co_qualname}" for frame in frames]
    Path(os.environ[failpoints.VARIABLE], f"{job_id}.stack").write_text(" ".join(names))
    return fail(fault, point, job_id)


failpoints._fail = record_stack_and_fail
