"""Derive the status of jobs from their fences, inbox rows, dead letters, leases and status rows."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy.orm import Session

from harness.canvas.step import first_result
from harness.core.errors import UsageError
from harness.core.failure import Reason
from harness.core.message import job_key
from harness.core.status import JobState, JobStatus, Progress
from harness.db.database import call_reconnecting
from harness.jobs.caller import execute
from harness.runtime import Runtime
from harness.store.fence import FenceState
from harness.store.inbox import outside_consumer
from harness.store.ordering import HELD_BY_TRANSACTION, WAITS_ITS_TURN
from harness.store.pauses import PAUSED
from harness.store.tables import ALL_TENANTS, WAITS_FOR, Tenants

_WAITS = {WAITS_ITS_TURN: "ordering_key", HELD_BY_TRANSACTION: "ordering_key", PAUSED: "pause"}
_NO_DEAD_LETTER = "It expired before it could run, or its dead letter has been pruned"


def find_statuses(
    harness: Runtime,
    job_ids: Iterable[str],
    *,
    tenants: Tenants = ALL_TENANTS,
    task: str | None = None,
) -> list[JobStatus]:
    """Return the status of each known job. An ID that several tasks have used has one for each.

    Args:
        tenants: Leaves out other tenants' jobs. A finished job without `status=True` has no known tenant.
        task: Leaves out other tasks' jobs.

    Raises:
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    statuses = resolve_merged(harness, [build_status(harness, row) for row in fetch_rows(harness, list(job_ids))])
    return [status for status in statuses if is_selected(status, tenants, task)]


def fetch_rows(harness: Runtime, job_ids: Sequence[str]) -> Sequence[Any]:
    """Call `read_rows` in a transaction of its own."""

    def fetch() -> Sequence[Any]:
        with harness.database.begin("status") as own:
            return read_rows(harness, own, job_ids)

    return call_reconnecting(fetch)


def resolve_merged(harness: Runtime, statuses: list[JobStatus]) -> list[JobStatus]:
    """Give each merged job the status of its survivor, and mark skipped ones as cancelled."""
    done = [status.job_id for status in statuses if status.state is JobState.done and status.result is None]
    if not done:
        return statuses
    with harness.database.begin("status") as session:
        merges = harness.store.unique.find_merged(session, harness.settings.service, done)
    if not merges:
        return statuses
    rows = fetch_rows(harness, [merge.survivor for merge in merges if not merge.skipped])
    known = {(each.job_id, each.consumer): each for each in (*statuses, *(build_status(harness, row) for row in rows))}
    redirected = {status.job_id: status for status in known.values()}  # a replay may have changed a survivor's task
    resolved = {}
    for merge in (merge for merge in merges if (merge.job_id, merge.consumer) in known):
        own = known[merge.job_id, merge.consumer]
        if merge.skipped:
            status = replace(own, state=JobState.cancelled, error=f"Skipped: {merge.survivor} was running", attempts=0)
        else:
            survivor = known.get((merge.survivor, merge.consumer)) or redirected.get(merge.survivor, own)
            status = replace(survivor, merged_into=merge.survivor)
        resolved[merge.job_id, merge.consumer] = replace(status, job_id=merge.job_id, tenant=merge.tenant)
    return [resolved.get((status.job_id, status.consumer), status) for status in statuses]


def read_rows(harness: Runtime, own: Session, job_ids: Iterable[str], session: Any = None) -> Sequence[Any]:
    """Return what the tables hold about each job, leaving out tracked tasks.

    `own` is a session of the harness. It reads the rows, unless the caller gives a `session` or Django connection.
    """
    service, statuses = harness.settings.service, harness.store.statuses
    ids = json.dumps(sorted({job_key(job_id, b"") for job_id in job_ids}))
    rows = execute(harness, session or own, statuses.read(service, ids, extended=statuses.is_available(own)))
    return [row for row in rows if not (row.consumer.startswith(outside_consumer(service, "")) or _has_left(row))]


def _has_left(row: Any) -> bool:
    """Return whether only a replayed dead letter remains. The job may have succeeded, or moved to another service."""
    return row.letter_status == "replayed" and not (row.fence or row.row_task or row.has_result)


def is_selected(status: JobStatus, tenants: Tenants, task: str | None) -> bool:
    """Return whether a job belongs to one of `tenants`, and to `task` if that is given."""
    is_visible = tenants.unowned if status.tenant is None else tenants.names is None or status.tenant in tenants.names
    return is_visible and task in (None, status.task)


def build_ambiguity_error(job_id: str, tasks: Iterable[str]) -> UsageError:
    """Return the error for a job ID that does not identify one job."""
    return UsageError(f"Job ID {job_id!r} is used by several tasks: {', '.join(sorted(tasks))}. Pass task= to choose.")


def build_status(harness: Runtime, row: Any) -> JobStatus:
    """Interpret a row of `read_rows`."""
    state = _get_state(row)
    task = row.row_task or row.outcome_task or row.run_task or row.letter_task or _find_task(harness, row.consumer)
    is_dead = state in (JobState.failed, JobState.cancelled) and row.row_task is None and not row.binding
    is_active = state in (JobState.waiting, JobState.running)
    result = row.result or row.fence_result
    attempts = row.letter_attempts if is_dead else (row.row_attempts or 0) + (state is JobState.running)
    return JobStatus(
        job_id=row.job_id,
        task=task,
        consumer=row.consumer,
        state=state,
        tenant=row.row_tenant or row.outcome_tenant or row.run_tenant or row.letter_tenant,
        progress=_get_progress(row),
        result=first_result(result) if state is JobState.done else None,
        error=_get_error(row, state),
        waiting_for=_get_wait(row) if state is JobState.waiting else None,
        attempts=(row.attempt or 1) if state is JobState.done else attempts or 0,
        worker=row.leased_by or row.worker,
        started_at=row.started_at,
        finished_at=None if is_active else _get_end(row, state),
        cancel_requested=is_active and row.cancellation is not None,
        dead_letter_id=row.letter_id if is_dead else row.replay_of,
    )


def _get_state(row: Any) -> JobState:
    is_stored = row.row_task is not None
    if row.fence == FenceState.DONE:
        return JobState.done
    # A job's fence may be pruned before its other rows.
    is_forgotten = row.fence is None and not is_stored and row.leased_by is None
    if is_forgotten and row.has_result:
        return JobState.done
    if row.fence == FenceState.DEAD or (is_forgotten and row.letter_id is not None):
        return JobState.cancelled if row.reason == Reason.revoked else JobState.failed
    if row.binding:
        return JobState.cancelled
    return JobState.waiting if row.leased_by is None else JobState.running


def _get_progress(row: Any) -> Progress | None:
    if row.progress_done is None:
        return None
    return Progress(_simplify(row.progress_done), _simplify(row.progress_total), row.progress_message or "")


def _simplify(number: float | None) -> Any:
    return int(number) if number is not None and number.is_integer() else number


def _get_error(row: Any, state: JobState) -> str | None:
    if state is JobState.done:
        return None
    if row.binding:
        return f"Cancelled: {row.cancellation}"
    if state in (JobState.failed, JobState.cancelled):
        return _NO_DEAD_LETTER if row.letter_id is None else row.error_type and f"{row.error_type}: {row.error_message}"
    return row.row_error_type and f"{row.row_error_type}: {row.row_error}"


def _get_end(row: Any, state: JobState) -> Any:
    # The fence of a successful job holds the time at which its transaction began.
    if row.binding or (state is JobState.done and row.has_result):
        return row.outcome_at
    return row.processed_at or row.letter_at


def _get_wait(row: Any) -> str:
    reason: str = row.relay_error or ""
    if reason.startswith(WAITS_FOR):
        return reason.removeprefix(WAITS_FOR)
    if reason in _WAITS:
        return _WAITS[reason]
    if row.is_early and row.fence != FenceState.CLAIMED:
        return "retry" if row.row_error_type else "schedule"
    return "worker"


def _find_task(harness: Runtime, consumer: str) -> str:
    """Return the task of a job of which only the fence is left."""
    name = consumer.partition("/")[2]
    if name in harness.app.tasks:
        return name
    return next((task for task, spec in harness.jobs().items() if spec.consumer == consumer), name)
