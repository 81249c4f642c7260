"""Cancel a job or an outbox message by turning it into a `revoked` dead letter, which can be replayed.

A waiting job becomes a dead letter at once. A running one holds its fence, so the cancellation goes into its outcome
row, and its worker writes the dead letter. These functions do not authorise: operator requests go through `Admin`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import job_key
from harness.brokers.capture import Captured
from harness.brokers.messages import CANCELLED, BrokerMessage, build_delivery, decode_payload
from harness.core.errors import JobBusy, NotWaiting, Refused
from harness.core.quoting import escape, quote_positional
from harness.core.text import bounded
from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import is_lock_timeout
from harness.delivery.context import Context, Failed, Rollback
from harness.delivery.protocol import WAIT_MS, lock_fence
from harness.delivery.retry_decision import write_decision
from harness.delivery.types import Delivery, Timeouts
from harness.failures.failure import Reason
from harness.features.status.queries import Statuses
from harness.features.unique.queries import UniqueJobs
from harness.jobs.send.caller import run_steps
from harness.jobs.send.sending import insert_into_outbox
from harness.maintenance.replay import check_reason
from harness.observe.reports import build_event, report
from harness.ops.jobs.status import (
    build_ambiguity_error,
    build_status,
    fetch_rows,
    is_selected,
    read_rows,
    resolve_merged,
)
from harness.outcomes.outcome import Dead, Events
from harness.outcomes.state import JobState
from harness.outcomes.status import Cancellation, JobStatus, build_cancellation_failure
from harness.relay.feeds import Feeds
from harness.runtime import Runtime, is_job
from harness.schema.tables import ALL_TENANTS, Tenants, is_outbox
from harness.store.audit import Action
from harness.store.fence import FenceState, Key
from harness.store.inbox import InboxRow, outside_consumer
from harness.store.running.stop_requests import JobColumns, StopRequest
from harness.store.store import Store
from harness.store.waiting import JobFilter

#: Milliseconds after which a locked fence is taken to belong to a running job.
BUSY_AFTER_MS = 100
#: Maximum number of waiting jobs with one ID that are cancelled together.
MAX_SHARED = 1000
#: Maximum number of checks for a job with `status=True` that holds its fence but has not recorded its start.
_START_CHECKS = 50
#: Adds writes to the transaction that cancels a job.
Then = Callable[[Session], None]


class NotInInbox(NotWaiting):
    """No job with this ID is waiting."""


def cancel_job(
    harness: Runtime,
    job_id: str,
    actor: str,
    reason: str,
    *,
    task: str | None = None,
    tenants: Tenants = ALL_TENANTS,
    then: Then = lambda session: None,
    reported: JobStatus | None = None,
) -> Cancellation | None:
    """Cancel a waiting or running job.

    Args:
        task: Required if several tasks have used the ID.
        tenants: Other tenants' jobs count as unknown.
        then: Adds writes to the transaction that cancels the job, if there is one.
        reported: The job as its worker has described it, in case the tables have no trace of it.

    Returns:
        What became of the job, or None if it is unknown.

    Raises:
        UsageError: Several tasks have used the ID.
        ReasonMissing: The reason is empty.
        JobBusy: The job's commit has been in progress for `harness_fence_wait` seconds.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    reason = check_reason(reason)
    canceller = _Canceller(harness, job_key(job_id, b""), bounded(actor, 255), bounded(reason, 1000), then)
    found = canceller.locate(tenants, task) or (_Found(reported) if reported else None)
    checks = 0
    while found is not None and not found.status.is_finished:
        if found.status.merged_into is not None:
            return cancel_job(harness, found.status.merged_into, actor, reason, task=found.status.task, then=then)
        if canceller.cancel_waiting(found):
            return Cancellation.cancelled
        is_starting = not found.is_binding and checks < _START_CHECKS and _will_bind(harness, found.status.task)
        answer = None if is_starting else canceller.request(found, unless_deferred=checks < _START_CHECKS)
        if answer is Cancellation.requested and canceller.cancel_if_deferred(found):
            return Cancellation.cancelled
        # After "too_late", look again: the job may have been merged into one that is still waiting.
        if answer not in (None, Cancellation.too_late):
            return answer
        found, checks = canceller.find(ALL_TENANTS, found.status.task), checks + 1
    return None if found is None else _answer_for(found.status)


def find_job(harness: Runtime, job_id: str, task: str | None, tenants: Tenants) -> JobStatus | None:
    """Return the job that `cancel_job` would act on, even if it has written nothing but its uncommitted fence."""
    found = _Canceller(harness, job_key(job_id, b""), "", "", lambda session: None).locate(tenants, task)
    return found.status if found else None


def cancel_waiting(
    harness: Runtime,
    job_id: str,
    actor: str,
    reason: str,
    *,
    task: str | None = None,
    tenants: Tenants = ALL_TENANTS,
    then: Callable[[Session], None] = lambda session: None,
) -> list[Dead]:
    """Turn a waiting job into a `revoked` dead letter, which can be replayed.

    Args:
        harness: The app's harness.
        job_id: The job's ID.
        actor, reason: The operator's name and the explanation, for the audit log.
        task, tenants: Select only the job of this task, or of these tenants.
        then: Called with the session, inside the last transaction.

    Returns:
        One outcome for each task that has a job with this ID. Each commits separately.

    Raises:
        Refused: The reason is empty, or the job is not waiting or has callbacks.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    reason = check_reason(reason)
    with harness.database.begin("cancel") as session:
        store = harness.store
        service = harness.settings.service
        ids = store.waiting.find_ids(session, service, JobFilter(job_ids=(job_id,)), MAX_SHARED)
        own = store.waiting.find_ids(
            session, service, JobFilter(row_ids=tuple(ids), task=task, tenants=tenants), MAX_SHARED
        )
        rows = [row for row_id in sorted(own) if (row := store.inbox.get(session, row_id))]
        is_shared = len(ids) > len(rows)
    rows = _without_copies(harness, rows)
    name = quote_positional(job_id)
    if not rows:
        raise NotInInbox(f"Job {escape(job_id)} is not waiting in the inbox. See: celery -A yourapp harness job {name}")
    if any(has_callbacks(harness, row) for row in rows if not is_outbox(row.service)):
        raise Refused(
            f"Job {escape(job_id)} has callbacks or is part of a chord, which only a worker can notify. Run "
            f"`celery -A yourapp control revoke {name}`, then celery -A yourapp harness inbox now {name}"
        )
    dead = [_cancel_row(harness, row, actor, reason) for row in rows[:-1]]
    dead.append(_cancel_row(harness, rows[-1], actor, reason, then))
    if not is_shared:  # the result backend has one entry per ID
        for row in rows:
            mark_revoked(harness, Key(job_id, row.consumer), actor)
    return dead


def _without_copies(harness: Runtime, rows: Sequence[InboxRow]) -> list[InboxRow]:
    """Keep one of the rows that each job has under an ID. The job's fence deduplicates its other messages."""
    jobs = harness.jobs()
    own = {row.task for row in rows if not is_outbox(row.service)}
    kept = []
    for row in rows:
        if not (is_outbox(row.service) and row.task in jobs and row.task in own):
            kept.append(row)
            own.add(row.task)
    return kept


def cancel_unless_started(harness: Runtime, row: InboxRow, actor: str, reason: str) -> str | None:
    """Cancel one row of a selection, and return its job's ID. Return None if the job has started."""
    is_message = is_outbox(row.service)
    job_id = str(row.message.headers.get("id", row.job_id)) if is_message else row.job_id
    if not is_message and has_callbacks(harness, row):
        return job_id if cancel_job(harness, job_id, actor, reason, task=row.task) is Cancellation.cancelled else None
    try:
        _cancel_row(harness, row, actor, reason, wait_ms=BUSY_AFTER_MS)
    except NotWaiting, JobBusy:
        return None
    mark_revoked(harness, Key(job_id, row.consumer), actor)
    return job_id


# -- one row -----------------------------------------------------------------------------------------------------------


def cancel(
    database: Database,
    store: Store,
    row: InboxRow,
    actor: str,
    events: Events,
    note: str,
    *,
    then: Then = lambda session: None,
    wait_ms: int = WAIT_MS,
) -> Dead:
    """Cancel an inbox row's job, release its ordering key and return its dead letter.

    `wait_ms` limits the wait for the fence.

    Raises NotWaiting if the job has finished or is making an external call,
    JobBusy if it is running, or DatabaseUnavailable. An error changes nothing.
    """
    name = escape(row.job_id)
    hint = f"celery -A yourapp harness job {quote_positional(row.job_id)}"
    context = Context(database, store, Delivery(row.arrival, worker=actor), Timeouts())
    busy = f"Job {name} is running: its rows were locked for {wait_ms / 1000:g} s."
    with _raising_busy(busy), context.begin("verdict") as session:
        store.fence.set_lock_timeout(session, wait_ms)
        state = lock_fence(session, store, row.key, wait_ms)
        store.fence.set_lock_timeout(session, WAIT_MS)
        if state is FenceState.CLAIMED:
            raise NotWaiting(f"Job {name} is making an external call and cannot be cancelled.")
        known = None if state is FenceState.DONE else store.inbox.find(session, row.key)
        held = known and store.inbox.lock(session, row.key, known.generation)
        if held is None:
            raise NotWaiting(f"Job {name} is no longer waiting. See: {hint}")
        if held.letter_id is None and store.dead_letters.get_open(session, row.key) is not None:
            # This row has different arguments, but the open dead letter would keep the first message.
            raise NotWaiting(f"Job {name} already has a dead letter. See: {hint}")
        ended = _write_dead_letter(context, session, held, row.tenant, actor, note, then)
    report(database, store, events, build_event(row.arrival, ended))
    if row.position is not None and row.ordering_key is not None:
        store.wake.next_in_key(database, row.service, row.ordering_key)
    return ended


def _cancel_row(
    harness: Runtime, row: InboxRow, actor: str, note: str, then: Then = lambda session: None, *, wait_ms: int = WAIT_MS
) -> Dead:
    """Cancel an inbox or outbox row, and return its dead letter."""
    store = harness.store
    if not is_outbox(row.service):
        return cancel(harness.database, store, row, actor, harness.events, note, then=then, wait_ms=wait_ms)
    context = harness.build_context(delivery := _build_delivery(harness, row, actor))
    busy = f"A relay is publishing the message of {row.task}, or a worker is running it. Try again."
    with _raising_busy(busy), context.begin("verdict") as session:
        store.fence.set_lock_timeout(session, WAIT_MS)
        state = lock_fence(session, store, delivery.key, WAIT_MS)
        is_fenced_off = state is FenceState.DEAD and row.task in harness.jobs()
        if not is_fenced_off and store.get(Feeds).is_held(session, row.id):
            name = quote_positional(str(row.message.headers.get("id", row.job_id)))
            raise NotWaiting(f"A worker has the message of {row.task}. Run: celery -A yourapp control revoke {name}")
        if store.inbox.remove_delivered(session, row.key, row.generation) is None:
            raise NotWaiting(f"The message of {row.task} has been published or cancelled in the meantime.")
        ended = _write_dead_letter(context, session, None, row.tenant, actor, note, then)
    harness.report(build_event(delivery.arrival, ended))
    return ended


def _write_dead_letter(
    context: Context, session: Session, row: InboxRow | None, tenant: str | None, actor: str, note: str, then: Then
) -> Dead:
    """Write the audit entry and the dead letter. The caller has locked the fence, and `row` if the job has one."""
    job = context.delivery.arrival
    context.store.audit.write(
        session,
        service=job.service,
        actor=actor,
        action=Action.cancelled,
        consumer=job.consumer,
        job_id=job.job_id,
        tenant=tenant,
        reason=note,
    )
    then(session)
    failure = build_cancellation_failure(f"by {actor}: {note}")
    ended = write_decision(context, session, row, Failed(failure, final=Reason.revoked, was_waiting=True))
    assert isinstance(ended, Dead), "the failure is final"
    return ended


@contextmanager
def _raising_busy(message: str) -> Iterator[None]:
    """Turn a lock timeout into JobBusy."""
    try:
        yield
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        raise JobBusy(message) from error


def _build_delivery(harness: Runtime, row: InboxRow, actor: str) -> Delivery:
    """Return an outbox message as a delivery whose key no other job or dead letter uses."""
    service = harness.settings.service
    job = harness.jobs().get(row.task)
    received = BrokerMessage(row.message, False, actor, head={"task": row.task})
    delivery = build_delivery(received, service, job.consumer if job else outside_consumer(service, row.task))
    with harness.database.begin("cancel") as session:
        is_used = harness.store.fence.get(session, delivery.key) or harness.store.inbox.find(session, delivery.key)
    if is_used and job:  # under another ID, a replay would bypass the job's fence
        raise NotWaiting(f"This message repeats job {delivery.key.job_id!r}, whose fence will deduplicate it.")
    # A plain task's ID need not be unique.
    job_id = f"{delivery.key.job_id[:200]}~{row.id}" if is_used else delivery.key.job_id
    return replace(delivery, arrival=replace(delivery.arrival, job_id=job_id))


def mark_revoked(harness: Runtime, key: Key, actor: str, *, may_be_survivor: bool = True) -> None:
    """Tell the result backend that a job is cancelled, as are those that were merged into it. Never raises."""
    unique = harness.store.get(UniqueJobs)
    reason = f"cancelled by {actor}"
    with suppress(Exception):  # the cancellation has committed, and each backend has its own errors
        backend = harness.app.backend
        backend.mark_as_revoked(key.job_id, reason)
        if not may_be_survivor:
            return
        with harness.database.begin("read_merged") as session:
            merged = unique.list_merged_into(session, key) if unique.exists(session) else []
        for job_id in merged:
            backend.mark_as_revoked(job_id, reason)


def has_callbacks(harness: Runtime, row: InboxRow) -> bool:
    """Return whether the job has callbacks. False if its message cannot be decoded."""
    try:
        payload = decode_payload(row.message, harness.accepts)
        embed = payload if isinstance(payload, Mapping) else payload[2]
        return any(embed.get(name) for name in ("callbacks", "errbacks", "chain", "chord"))
    except Exception:
        return False


# -- a job that may be running -----------------------------------------------------------------------------------------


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
class _Canceller:
    """One call of `cancel_job`."""

    harness: Runtime
    job_id: str
    actor: str
    reason: str
    then: Then

    def locate(self, tenants: Tenants, task: str | None) -> _Found | None:
        found = self.find(tenants, task)
        if found is None and tenants.unowned:
            return self.find_running(task) or self.find(tenants, task)  # it may have ended meanwhile
        return found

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
                self.harness.store.get(Statuses).probe_fences(session, self.job_id, consumers)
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
        wait = 1 if found.status.state is JobState.running else BUSY_AFTER_MS
        try:
            _cancel_row(harness, row, self.actor, self.reason, then, wait_ms=wait)
        except NotWaiting, JobBusy:
            return False
        if not found.shares_id:  # the result backend has one entry for each ID
            mark_revoked(harness, Key(self.job_id, row.consumer), self.actor)
        return True

    def cancel_if_deferred(self, found: _Found) -> bool:
        """Cancel a job whose retry decision was under way, and so missed the request. Return whether it was."""
        # The fence of a job with atomic=False is locked only for such a decision, so it is worth waiting for.
        wait_ms = BUSY_AFTER_MS if self.harness.is_atomic(found.status.task) else WAIT_MS
        with suppress(JobBusy, Rollback), _raising_busy(""), self.harness.database.begin("status") as session:
            self.harness.store.fence.set_lock_timeout(session, wait_ms)
            lock_fence(session, self.harness.store, found.key, wait_ms)
            raise Rollback
        now = self.find(ALL_TENANTS, found.status.task)
        if now is None or now.status.waiting_for in (None, "worker"):
            return False
        return replace(self, then=lambda session: None).cancel_waiting(now)

    def _notify_callbacks(self, session: Session, row: InboxRow) -> None:
        """Publish the message once more. A worker that finds the job dead calls its errbacks and fails its chord."""
        if has_callbacks(self.harness, row):
            message = replace(row.message, headers=row.message.headers | {"eta": None, CANCELLED: True})
            captured = Captured(row.task, message, "", message.queue, (), None)
            run_steps(self.harness, session, insert_into_outbox(self.harness, captured))

    def request(self, found: _Found, *, unless_deferred: bool) -> Cancellation | None:
        """Race the job's commits for its outcome row.

        With `unless_deferred`, return None if its attempt has just ended: no worker would see the request until the
        next one.
        """
        harness = self.harness
        status = found.status
        store = harness.store
        service = harness.settings.service
        answer: Cancellation | None = Cancellation.cancelled if found.is_binding else Cancellation.requested
        busy = f"Job {self.job_id!r} is committing, and was not cancelled. Try again."
        with _raising_busy(busy), suppress(Rollback), harness.database.begin("stop", self.job_id) as session:
            store.get(Statuses).require(session, "Cancelling a running job")
            store.fence.set_lock_timeout(session, harness.settings.timeouts.fence_wait_ms)
            owner = JobColumns(*found.key, service, status.task, status.tenant)
            sql = DirectSql.of(session)
            earlier = store.stop_requests.lock_outcome(sql, owner)
            rows = read_rows(harness, session, [self.job_id])
            now = next(one.status for one in self._interpret(rows) if one.key == found.key)
            if unless_deferred and now.waiting_for not in (None, "worker"):
                answer = None
                raise Rollback
            if now.is_finished or (earlier and not found.is_binding):
                answer = _answer_for(now) if now.is_finished else answer
                raise Rollback
            store.stop_requests.request_stop(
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
        return answer


def _answer_for(status: JobStatus) -> Cancellation:
    return Cancellation.cancelled if status.state is JobState.cancelled else Cancellation.too_late


def _will_bind(harness: Runtime, name: str) -> bool:
    """Return whether a run of the task, as this process knows it, checks the outcome row before each commit."""
    task = harness.app.tasks.get(name)
    return bool(is_job(task) and task.spec.status and task.spec.atomic and not task.spec.external)
