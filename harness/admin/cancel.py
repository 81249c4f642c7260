"""Cancel a waiting job by turning it into a `revoked` dead letter, which can be replayed."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.admin.replay import WAIT_MS, lock_fence
from harness.core.errors import JobBusy, NotWaiting
from harness.core.failure import Reason
from harness.core.outcome import Dead, Events
from harness.core.quoting import escape, quote_positional
from harness.core.status import build_cancellation_failure
from harness.db.database import Database
from harness.db.errors import is_lock_timeout
from harness.delivery.context import Context, Failed
from harness.delivery.types import Delivery, Limits
from harness.delivery.verdict import write_decision
from harness.observe import build_event, report
from harness.store.audit import Action
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.store import Store


def cancel(
    database: Database,
    store: Store,
    row: InboxRow,
    actor: str,
    events: Events,
    note: str,
    *,
    then: Callable[[Session], None] = lambda session: None,
    wait_ms: int = WAIT_MS,
) -> Dead:
    """Cancel an inbox row's job, release its ordering key and return its dead letter.

    `then` adds writes to the transaction, and `wait_ms` limits the wait for the fence.

    Raises NotWaiting if the job has finished or is making an external call,
    JobBusy if it is running, or DatabaseUnavailable. An error changes nothing.
    """
    hint = f"celery -A yourapp harness job {quote_positional(row.job_id)}"

    def take(session: Session) -> InboxRow:
        store.fence.set_lock_timeout(session, wait_ms)
        state = lock_fence(session, store, row.key, wait_ms)
        store.fence.set_lock_timeout(session, WAIT_MS)
        if state is FenceState.CLAIMED:
            raise NotWaiting(f"Job {escape(row.job_id)} is making an external call and cannot be cancelled.")
        known = None if state is FenceState.DONE else store.inbox.find(session, row.key)
        held = known and store.inbox.lock(session, row.key, known.generation)
        if held is None:
            raise NotWaiting(f"Job {escape(row.job_id)} is no longer waiting. See: {hint}")
        if held.letter_id is None and store.dead_letters.get_open(session, row.key) is not None:
            # This row has different arguments, but the open dead letter would keep the first message.
            raise NotWaiting(f"Job {escape(row.job_id)} already has a dead letter. See: {hint}")
        store.audit.write(
            session,
            service=row.service,
            actor=actor,
            action=Action.cancelled,
            consumer=row.consumer,
            job_id=row.job_id,
            tenant=row.tenant,
            reason=note,
        )
        then(session)
        return held

    context = Context(database, store, Delivery(row.arrival, worker=actor), Limits())
    failure = build_cancellation_failure(f"by {actor}: {note}")
    try:
        with context.begin("verdict") as session:
            ended = write_decision(context, session, take(session), Failed(failure, final=Reason.revoked))
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        raise JobBusy(f"Job {escape(row.job_id)} is running: its rows were locked for {wait_ms / 1000:g} s.") from error
    assert isinstance(ended, Dead), "`take` has the fence and the row"
    report(database, store, events, build_event(row.arrival, ended))
    if row.position is not None and row.ordering_key is not None:
        store.wake.next_in_key(database, row.service, row.ordering_key)
    return ended
