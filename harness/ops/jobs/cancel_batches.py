"""Cancel many waiting jobs in one transaction, with the writes of `cancel`. These functions do not authorise."""

import logging
from collections.abc import Sequence
from contextlib import suppress

from sqlalchemy import delete, func, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.db.errors import DatabaseUnavailable
from harness.delivery.context import Failed
from harness.delivery.retry_decision import add_failure, describe_attempt
from harness.failures.failure import Reason
from harness.features.unique.queries import UniqueJobs
from harness.observe.reports import build_event
from harness.ops.jobs.cancel import BUSY_AFTER_MS, has_callbacks, mark_revoked
from harness.outcomes.outcome import Dead
from harness.outcomes.status import build_cancellation_failure
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.dead_letters import FailedJob
from harness.store.inbox import InboxRow

log = logging.getLogger("harness")
#: Jobs per transaction. Their messages are in memory meanwhile.
BATCH = 250


def cancel_batch(harness: Runtime, row_ids: Sequence[int], actor: str, reason: str) -> dict[int, str]:
    """Cancel those of these rows that need no individual check, and return their job IDs by row ID.

    That leaves out outbox messages, replays, and jobs that are running, have callbacks or were asked to stop.
    """
    try:
        with harness.database.begin("cancel") as session:
            harness.store.fence.set_lock_timeout(session, BUSY_AFTER_MS)
            if not (rows := _lock(harness, session, row_ids)):
                return {}
            ended = _write(harness, session, rows, actor, reason)
    except DBAPIError as error:  # a job has started; cancelling them one by one isolates it
        log.debug("Could not cancel a batch of jobs: %s", type(error.orig).__name__)
        return {}
    _announce(harness, rows, ended, actor)
    return {row.id: row.job_id for row in rows}


def _lock(harness: Runtime, session: Session, row_ids: Sequence[int]) -> list[InboxRow]:
    """Lock the rows that can share a transaction, and take their fences as dead.

    The rows come first, so that no fence is written for a job that has left the inbox. That reverses the usual order,
    so the lock timeout is far below the time after which PostgreSQL would end a worker's transaction as a deadlock.
    """
    store = harness.store
    inbox, letters, outcomes = store.tables.inbox, store.tables.dead_letters.c, store.tables.job_outcomes.c
    has_letter = select(letters.id).filter_by(consumer=inbox.c.consumer, job_id=inbox.c.job_id, resolved_at=None)
    query = select(*store.inbox.columns).where(inbox.c.id.in_(row_ids), inbox.c.service == harness.settings.service)
    query = query.where(inbox.c.letter_id.is_(None), has_letter.scalar_subquery().is_(None))
    found = session.execute(query.order_by(inbox.c.id).with_for_update(of=inbox, skip_locked=True))
    rows = [row for row in map(store.inbox.build_row, found) if not has_callbacks(harness, row)]
    if rows and store.stop_requests.is_available(session):
        is_asked = outcomes.job_id.in_([row.job_id for row in rows]), outcomes.cancellation.is_not(None)
        asked = set(session.scalars(select(outcomes.job_id).where(*is_asked)))
        rows = [row for row in rows if row.job_id not in asked]
    take = f"""
        INSERT INTO {store.tables.processed_jobs.fullname} AS fence (job_id, consumer, state, remember)
        SELECT job_id, consumer, 'dead', 0 FROM {inbox.fullname} WHERE id = ANY(CAST(:ids AS bigint[]))
        ON CONFLICT (job_id, consumer) DO UPDATE SET state = 'dead', processed_at = now() WHERE fence.state = 'waiting'
        RETURNING job_id, consumer"""
    taken = {tuple(fence) for fence in session.execute(text(take), {"ids": [row.id for row in rows]})}
    return [row for row in rows if (row.job_id, row.consumer) in taken]


def _write(harness: Runtime, session: Session, rows: Sequence[InboxRow], actor: str, reason: str) -> list[Dead]:
    """Replace locked rows with dead letters."""
    store = harness.store
    inbox = store.tables.inbox
    removed = delete(inbox).where(inbox.c.id.in_([row.id for row in rows]))
    now = session.scalars(removed.returning(func.now())).all()[0]
    common = {"service": harness.settings.service, "actor": actor, "action": str(Action.cancelled), "reason": reason}
    entries = [common | {"consumer": row.consumer, "job_id": row.job_id, "tenant": row.tenant} for row in rows]
    store.audit.write_all(session, [entry | {"details": {}} for entry in entries])
    failed = Failed(build_cancellation_failure(f"by {actor}: {reason}"), final=Reason.revoked, was_waiting=True)
    jobs = []
    for row in rows:
        _, earlier, entry = describe_attempt(failed, row, actor, (now - row.created_at).total_seconds())
        jobs.append(FailedJob(row.arrival, add_failure(earlier, entry), row.deliveries))
    ended = []
    for row, letter_id in zip(rows, store.dead_letters.record_all(session, Reason.revoked, jobs), strict=True):
        if row.position is not None:
            store.order.keep_position(session, letter_id, row.position, blocks=False)
        ended.append(Dead(Reason.revoked, row.attempts, failed.failure, letter_id))
    return ended


def _announce(harness: Runtime, rows: Sequence[InboxRow], ended: Sequence[Dead], actor: str) -> None:
    """Report the committed cancellations, release their ordering keys and tell the result backend."""
    store = harness.store
    for row, dead in zip(rows, ended, strict=True):
        harness.events.emit(build_event(row.arrival, dead))
    survivors = {row.job_id for row in rows}
    # A dead letter that is not marked is reported again later.
    with suppress(DatabaseUnavailable, DBAPIError), harness.database.begin("cancel") as session:
        store.dead_letters.mark_all_alerted(session, [dead.dead_letter_id for dead in ended])
        unique = store.get(UniqueJobs)
        survivors = unique.find_survivors(session, [*survivors]) if unique.exists(session) else set()
    for key in {row.position.ordering_key for row in rows if row.position is not None}:
        store.wake.next_in_key(harness.database, harness.settings.service, key)
    for row in rows:
        mark_revoked(harness, row.key, actor, may_be_survivor=row.job_id in survivors)
