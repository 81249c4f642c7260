"""Build a `JobStatus` from a job's state, its progress and its result."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy.orm import Session

from harness.arguments.message import job_key
from harness.canvas.step import first_result
from harness.core.errors import UsageError
from harness.db.database import call_reconnecting
from harness.failures.reasons import count_attempts
from harness.features.status.queries import STATUS_COLUMNS
from harness.features.unique.queries import Merged, UniqueJobs
from harness.jobs.send.caller import execute
from harness.outcomes.state import WAIT_NAMES, CurrentState, JobState, Wait
from harness.outcomes.status import JobStatus, Progress
from harness.runtime import Runtime
from harness.schema.tables import ALL_TENANTS, Tenants
from harness.store.enqueue import Statement
from harness.store.inbox import outside_consumer
from harness.store.state import Classifier, load_state
from harness.store.store import Store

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
        merges = harness.store.get(UniqueJobs).find_merged(session, harness.settings.service, done)
    if not merges:
        return statuses
    rows = fetch_rows(harness, [merge.survivor for merge in merges if not merge.skipped])
    known = {(each.job_id, each.consumer): each for each in statuses}
    survivors = _match_survivors(merges, rows)
    resolved = {}
    for merge in (merge for merge in merges if (merge.job_id, merge.consumer) in known):
        own = known[merge.job_id, merge.consumer]
        if merge.skipped:
            status = replace(own, state=JobState.cancelled, error=f"Skipped: {merge.survivor} was running", attempts=0)
        else:
            survivor = build_status(harness, survivors[merge]) if merge in survivors else own
            status = replace(survivor, merged_into=merge.survivor)
        resolved[merge.job_id, merge.consumer] = replace(status, job_id=merge.job_id, tenant=merge.tenant)
    return [resolved.get((status.job_id, status.consumer), status) for status in statuses]


def _match_survivors(merges: Iterable[Merged], rows: Sequence[Any]) -> dict[Merged, Any]:
    """Find the survivor of each merged job among the classified `rows`. It is missing if it has been pruned."""
    by_key = {(row.job_id, row.consumer): row for row in rows}
    by_id = {row.job_id: row for row in rows}  # a replay may have changed a survivor's task
    known = (merge for merge in merges if merge.survivor in by_id)
    return {merge: by_key.get((merge.survivor, merge.consumer), by_id[merge.survivor]) for merge in known}


def read_rows(harness: Runtime, own: Session, job_ids: Iterable[str], session: Any = None) -> Sequence[Any]:
    """Return what the tables hold about each job, leaving out tracked tasks.

    `own` is a session of the harness. It reads the rows, unless the caller gives a `session` or Django connection.
    """
    statement = _build_read(own, harness.store, harness.settings.service, (job_key(each, b"") for each in job_ids))
    return [row for row in execute(harness, session or own, statement) if _is_job(row)]


def find_merged_state(session: Session, store: Store, service: str, merge: Merged) -> JobState:
    """Return the state of a job that was merged or skipped, as `resolve_merged` does."""
    if merge.skipped:
        return JobState.cancelled
    statement = _build_read(session, store, service, [merge.survivor])
    survivors = _match_survivors([merge], [*filter(_is_job, session.execute(statement.sql, statement.values))])
    return load_state(survivors[merge]).state if survivors else JobState.done


def _build_read(session: Session, store: Store, service: str, job_ids: Iterable[str]) -> Statement:
    return Classifier.of(session, store.tables).read(service, job_ids, STATUS_COLUMNS)


def _is_job(row: Any) -> bool:
    """Return False for a plain task, and if only a replayed dead letter remains: its job may be in another service."""
    has_left = row.letter_status == "replayed" and not (row.fence or row.row_task or row.has_result)
    return not (has_left or row.consumer.startswith(outside_consumer(row.consumer.partition("/")[0], "")))


def is_selected(status: JobStatus, tenants: Tenants, task: str | None) -> bool:
    """Return whether a job belongs to one of `tenants`, and to `task` if that is given."""
    is_visible = tenants.unowned if status.tenant is None else tenants.names is None or status.tenant in tenants.names
    return is_visible and task in (None, status.task)


def build_ambiguity_error(job_id: str, tasks: Iterable[str]) -> UsageError:
    """Return the error for a job ID that does not identify one job."""
    return UsageError(f"Job ID {job_id!r} is used by several tasks: {', '.join(sorted(tasks))}. Pass task= to choose.")


def build_status(harness: Runtime, row: Any) -> JobStatus:
    """Interpret a row of `read_rows`."""
    current = load_state(row)
    state = current.state
    task = row.row_task or row.outcome_task or row.run_task or row.letter_task or _find_task(harness, row.consumer)
    is_dead = state in (JobState.failed, JobState.cancelled) and row.row_task is None and not row.binding
    is_active = state in (JobState.waiting, JobState.running)
    result = row.result or row.fence_result
    attempts = (row.row_attempts or 0) + (state is JobState.running)
    if is_dead:
        attempts = count_attempts(row.letter_reason, row.letter_attempts or 0)
    return JobStatus(
        job_id=row.job_id,
        task=task,
        consumer=row.consumer,
        state=state,
        tenant=row.row_tenant or row.outcome_tenant or row.run_tenant or row.letter_tenant,
        progress=_get_progress(row),
        result=first_result(result) if state is JobState.done else None,
        error=_get_error(row, state),
        waiting_for=_get_wait(current) if state is JobState.waiting else None,
        attempts=(row.attempt or 1) if state is JobState.done else attempts,
        worker=current.worker or row.worker,
        started_at=row.started_at,
        finished_at=None if is_active else current.since,
        cancel_requested=is_active and row.cancellation is not None,
        dead_letter_id=row.letter_id if is_dead else row.replay_of,
    )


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


def _get_wait(current: CurrentState) -> str:
    # A job without an inbox row is in the broker.
    return current.lease or WAIT_NAMES[current.wait or Wait.worker].status


def _find_task(harness: Runtime, consumer: str) -> str:
    """Return the task of a job of which only the fence is left."""
    name = consumer.partition("/")[2]
    if name in harness.app.tasks:
        return name
    return next((task for task, spec in harness.jobs().items() if spec.consumer == consumer), name)
