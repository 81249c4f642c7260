"""Cancel a job, whether it is waiting or running.

A waiting job becomes a dead letter at once. A running one holds its fence, so the cancellation goes into its outcome
row, and its worker writes the dead letter.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.admin.cancel import cancel as cancel_row
from harness.admin.status import build_ambiguity_error, build_status, fetch_rows, is_selected, read_rows, resolve_merged
from harness.admin.steer import has_callbacks, mark_revoked
from harness.brokers.capture import Captured
from harness.core.errors import JobBusy, NotWaiting, ReasonMissing
from harness.core.message import job_key
from harness.core.status import Cancellation, JobState, JobStatus
from harness.core.text import bounded
from harness.db.direct import DirectSql
from harness.db.errors import is_lock_timeout
from harness.delivery.context import Rollback
from harness.jobs.caller import run_steps
from harness.jobs.sending import insert_into_outbox
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.fence import Key
from harness.store.inbox import InboxRow
from harness.store.status import Owner, StopRequest
from harness.store.tables import ALL_TENANTS, Tenants

#: Milliseconds after which a locked fence is taken to belong to a running job.
BUSY_AFTER_MS = 100
#: How often to look again for a job with `status=True` that holds its fence but has not recorded its start.
_START_CHECKS = 50


def stop_job(
    harness: Runtime,
    job_id: str,
    actor: str,
    reason: str,
    *,
    task: str | None = None,
    tenants: Tenants = ALL_TENANTS,
    then: Callable[[Session], None] = lambda session: None,
) -> Cancellation | None:
    """Cancel a waiting or running job.

    Args:
        task: Required if several tasks have used the ID.
        tenants: Other tenants' jobs count as unknown.
        then: Adds writes to the transaction that cancels the job, if there is one.

    Returns:
        What became of the job, or None if it is unknown.

    Raises:
        UsageError: Several tasks have used the ID.
        ReasonMissing: The reason is empty.
        JobBusy: The job's commit has been in progress for `harness_fence_wait` seconds.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    if not reason.strip():
        raise ReasonMissing("A reason is required to cancel a job.")
    stop = _Stop(harness, job_key(job_id, b""), bounded(actor, 255), bounded(reason.strip(), 1000), then)
    found = stop.find(tenants, task)
    if found is None and tenants.unowned:
        found = stop.find_running(task) or stop.find(tenants, task)  # it may have ended meanwhile
    checks = 0
    while found is not None and not found.status.is_finished:
        if found.status.merged_into is not None:
            return stop_job(harness, found.status.merged_into, actor, reason, task=found.status.task, then=then)
        if stop.cancel_waiting(found):
            return Cancellation.cancelled
        is_starting = not found.is_binding and checks < _START_CHECKS and _will_bind(harness, found.status.task)
        # After "too_late", look again: the job may have been merged into one that is still waiting.
        if not is_starting and (answer := stop.request(found)) is not Cancellation.too_late:
            return answer
        found, checks = stop.find(ALL_TENANTS, found.status.task), checks + 1
    return None if found is None else _answer_for(found.status)


@dataclass(frozen=True)
class _Found:
    """A job. `is_binding`: its latest run checks the outcome row before each commit."""

    status: JobStatus
    is_binding: bool = False
    shares_id: bool = False

    @property
    def key(self) -> Key:
        return Key(self.status.job_id, self.status.consumer)


@dataclass(frozen=True)
class _Stop:
    """One call of `stop_job`."""

    harness: Runtime
    job_id: str
    actor: str
    reason: str
    then: Callable[[Session], None]

    def find(self, tenants: Tenants, task: str | None) -> _Found | None:
        rows = fetch_rows(self.harness, [self.job_id])
        found = self._interpret(rows)
        statuses = resolve_merged(self.harness, [one.status for one in found])
        resolved = (replace(one, status=status) for one, status in zip(found, statuses, strict=True))
        found = [one for one in resolved if is_selected(one.status, tenants, task)]
        if len(found) > 1:
            raise build_ambiguity_error(self.job_id, (one.status.task for one in found))
        return found[0] if found else None

    def _interpret(self, rows: Sequence[Any]) -> list[_Found]:
        return [_Found(build_status(self.harness, row), bool(row.run_is_binding), len(rows) > 1) for row in rows]

    def find_running(self, task: str | None) -> _Found | None:
        """Find a job whose only trace is its uncommitted fence."""
        tasks = {spec.consumer: name for name, spec in self.harness.jobs().items() if task in (None, name)}
        consumers = self._find_locked(list(tasks))
        if len(consumers) > 1:
            raise build_ambiguity_error(self.job_id, (tasks[consumer] for consumer in consumers))
        return next((_Found(JobStatus(self.job_id, tasks[one], one, JobState.running)) for one in consumers), None)

    def _find_locked(self, consumers: Sequence[str]) -> list[str]:
        try:
            with suppress(Rollback), self.harness.database.begin("status") as session:
                self.harness.store.fence.set_lock_timeout(session, BUSY_AFTER_MS // 5)
                self.harness.store.statuses.probe_fences(session, self.job_id, consumers)
                raise Rollback
        except DBAPIError as error:
            if not is_lock_timeout(error):
                raise
            half = len(consumers) // 2
            return self._find_locked(consumers[:half]) + self._find_locked(consumers[half:]) if half else [*consumers]
        return []

    def cancel_waiting(self, found: _Found) -> bool:
        """Turn the job's inbox row into a dead letter. Return False if it has none, or has started."""
        harness = self.harness
        with harness.database.begin("status") as session:
            row = harness.store.inbox.find(session, found.key)
        if row is None:
            return False

        def then(session: Session) -> None:
            self._notify_callbacks(session, row)
            self.then(session)

        # A lease can outlast its run, so a job that seems to be running is tried too.
        where, wait = (harness.database, harness.store), 1 if found.status.state is JobState.running else BUSY_AFTER_MS
        try:
            cancel_row(*where, row, self.actor, harness.events, self.reason, then=then, wait_ms=wait)
        except (NotWaiting, JobBusy):
            return False
        if not found.shares_id:  # the result backend has one entry for each ID
            mark_revoked(harness, Key(self.job_id, row.consumer), self.actor)
        return True

    def _notify_callbacks(self, session: Session, row: InboxRow) -> None:
        """Publish the message once more. A worker that finds the job dead calls its errbacks and fails its chord."""
        if has_callbacks(self.harness, row):
            message = replace(row.message, headers=row.message.headers | {"eta": None})
            captured = Captured(row.task, message, "", message.queue, (), None)
            run_steps(self.harness, session, insert_into_outbox(self.harness, captured))

    def request(self, found: _Found) -> Cancellation:
        """Race the job's commits for its outcome row."""
        harness, status = self.harness, found.status
        store, service = harness.store, harness.settings.service
        answer = Cancellation.cancelled if found.is_binding else Cancellation.requested
        try:
            with suppress(Rollback), harness.database.begin("stop", self.job_id) as session:
                store.statuses.require(session, "Cancelling a running job")
                store.fence.set_lock_timeout(session, harness.settings.limits.fence_wait_ms)
                owner, sql = Owner(*found.key, service, status.task, status.tenant), DirectSql.of(session)
                earlier = store.statuses.lock_outcome(sql, owner)
                rows = read_rows(harness, session, [self.job_id])
                now = next(one.status for one in self._interpret(rows) if one.key == found.key)
                if now.is_finished or (earlier and not found.is_binding):
                    answer = _answer_for(now) if now.is_finished else answer
                    raise Rollback
                store.statuses.request_stop(
                    sql, owner, StopRequest(f"by {self.actor}: {self.reason}", found.is_binding)
                )
                store.audit.write(
                    session,
                    service=service,
                    actor=self.actor,
                    action=Action.cancelled,
                    consumer=status.consumer,
                    job_id=self.job_id,
                    tenant=status.tenant,
                    reason=self.reason,
                    details={} if found.is_binding else {"requested": True},
                )
                self.then(session)
        except DBAPIError as error:
            if not is_lock_timeout(error):
                raise
            raise JobBusy(f"Job {self.job_id!r} is committing, and was not cancelled. Try again.") from error
        return answer


def _answer_for(status: JobStatus) -> Cancellation:
    return Cancellation.cancelled if status.state is JobState.cancelled else Cancellation.too_late


def _will_bind(harness: Runtime, name: str) -> bool:
    """Return whether a run of the task, as this process knows it, checks the outcome row before each commit."""
    task = harness.app.tasks.get(name)
    return bool(getattr(task, "is_job", False) and task.spec.status and task.spec.atomic and not task.spec.external)
