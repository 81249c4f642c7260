"""Record the tracked tasks of vanished workers, as dead letters and in the history."""

import logging
import time
from types import SimpleNamespace

from sqlalchemy.orm import Session

from harness.failures.failure import Failure
from harness.features.history.describe import Describer
from harness.features.history.queries import RunBatches
from harness.features.tracking.queries import Run, derive_batch_id
from harness.features.tracking.reaper import LostRunReaper
from harness.ops.routines import Routine
from harness.runtime import Runtime
from harness.worker.reporting.runs import FinishedRun, RunError, RunOutcome

log = logging.getLogger("harness")


def list_reaping_routines(harness: Runtime) -> tuple[Routine, ...]:
    """Return what beat and the console run so that the last worker's tasks are recorded too."""
    if not harness.settings.track:
        return ()
    harness.app.finalize()  # two threads that finalize the app at once can deadlock
    return (Routine("tracked", harness.settings.track_timeout / 2, LostRunReaper(add_to_history)),)


def add_to_history(session: Session, harness: Runtime, run: Run, failure: Failure) -> None:
    """Store a lost run as a batch of its own, which its worker deletes if it returns. The dead letter comes first."""
    batches = harness.store.get(RunBatches)
    if not (harness.settings.history and batches.is_available(session, "SELECT, INSERT")):
        return
    finished = FinishedRun(
        task=run.task,
        id=run.job_id,
        attempt=run.attempt,
        queue=run.message.queue,
        worker=run.worker,
        outcome=RunOutcome.failed,
        is_job=False,
        sent=None,
        due=None,
        started=None,
        finished=time.time(),
        result=None,
        request=SimpleNamespace(request_dict=run.message.headers, message=None),
        error=RunError(failure.error_type, failure.message),
    )
    try:
        stored = Describer(harness).describe(finished, run.message)
        if run.task not in harness.app.tasks:  # only the task's signature says which arguments are secret
            stored = stored._replace(arguments=None, is_abridged=True)
        with session.begin_nested():
            batches.add_now(session, run.service, derive_batch_id(run.id), stored)
    except Exception as error:
        log.warning("The lost run of %s[%s] is not in the history (%s).", run.task, run.job_id, type(error).__name__)
