"""Leave a dead letter for work that fails after its job's commit. A plain task would have failed, but the job is done.

The dead letter has an ID of its own, so that a duplicate of the job does not close it. The fence of that ID is `done`,
so a replay closes the dead letter without running the job again.
"""

import logging
from dataclasses import replace

from sqlalchemy.orm import Session

from harness.arguments.message import job_key, jsonable
from harness.delivery.conflicts import utc_now
from harness.delivery.context import Context
from harness.failures.failure import Failure, Kind, Reason, classify
from harness.failures.failure_records import FailureRecord
from harness.failures.reasons import AFTER_COMMIT
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival

log = logging.getLogger("harness")

_COMMITTED = "The job's writes are committed, so a replay only closes this dead letter."


def record_failure_after_commit(context: Context, error: BaseException, attempt: int, *, in_callback: bool) -> None:
    """Write the dead letter of a callback, or of a handler that has raised after `job.commit()`.

    Never raises, because the job has committed.
    """
    failure = classify(error)
    job_id = context.delivery.key.job_id
    if in_callback:
        what, rest = f"An after-commit callback of job {job_id} failed", "the callback's work"
    else:
        what, rest = f"Job {job_id} failed after job.commit()", "the rest of its work"
    message = f"{what}: {failure.message}. {_COMMITTED} Do {rest} by hand, or move it to a task."
    try:
        with context.database.begin("callback_failed", job_key(job_id + AFTER_COMMIT, b"")) as session:
            _write(context, session, context.delivery.arrival, replace(failure, message=message), attempt)
    except Exception:
        log.exception("Could not write the dead letter for what failed after the commit of job %s.", job_id)


def write_skipped_callbacks(context: Context, session: Session, job: Arrival) -> None:
    """Write the dead letter of a job whose process has died before the end of its callbacks."""
    message = (
        f"The after-commit callbacks of job {job.job_id}, or its code after job.commit(), may not have run, nor have "
        f"sent their tasks: its process was killed or cut off from PostgreSQL. {_COMMITTED} Check their work, and do "
        "what is missing by hand."
    )
    failure = Failure(Kind.outcome_unknown, "CallbacksInterrupted", message, fingerprint="callbacks-interrupted")
    _write(context, session, job, failure, attempt=1)


def _write(context: Context, session: Session, job: Arrival, failure: Failure, attempt: int) -> None:
    store = context.store
    arrival = replace(job, job_id=job_key(job.job_id + AFTER_COMMIT, b""), ordering_key=None, sequence=None)
    entry: FailureRecord = {**failure.to_dict(), "at": utc_now(), "attempt": attempt, "worker": context.delivery.worker}
    store.fence.take(session, Key(arrival.job_id, arrival.consumer), FenceState.DONE, relayed=False)
    store.dead_letters.record(
        session, arrival, Reason.outcome_unknown, [entry], payload=jsonable(context.read_payload())
    )
