"""Count the deliveries of a job that ended without an outcome, to stop a job that keeps killing its worker."""

from sqlalchemy.orm import Session

from harness.core.failure import Failure, Kind
from harness.core.failure_records import PartialFailure
from harness.db.direct import DirectSql
from harness.delivery.conflicts import evict_conflicting_row, find_conflict, utc_now
from harness.delivery.context import Context, Held, NotOwner, Rollback
from harness.delivery.protocol import take_ownership
from harness.store.fence import FenceRow, FenceState


def count_delivery(context: Context) -> int | NotOwner:
    """Count this delivery in a transaction of its own and return the total. It then belongs to the job's inbox row."""
    store = context.store
    delivery = context.delivery
    timeouts = context.timeouts
    generation = None
    with context.begin("redelivery") as session:
        if not delivery.relayed:
            if isinstance(take_ownership(context, DirectSql.of(session), FenceState.WAITING), Held):
                generation = _move_to_inbox(context, session)
            elif _find_waiting_fence(context, session) is None:
                return NotOwner()
        deliveries: int | None = 2  # the first delivery was not counted
        if generation is None:
            generation = delivery.generation or 0
            store.fence.set_lock_timeout(session, timeouts.fence_wait_ms)
            deliveries = store.inbox.count_delivery(session, delivery.key, generation, lease=timeouts.recount_lease)
        if deliveries is None:
            return NotOwner()
        if delivery.lost is not None:
            entry: PartialFailure = {**delivery.lost.to_dict(), "at": utc_now(), "worker": delivery.worker}
            store.inbox.record_lost_connection(session, delivery.key, entry)
    context.delivery = delivery.after_count(generation)
    return deliveries


def has_checkpoint_row(context: Context) -> bool:
    """Return whether a checkpoint gave a producer's delivery an inbox row before the job's process died."""
    if context.delivery.relayed:
        return False
    with context.begin("find_checkpoint") as session:
        fence = _find_waiting_fence(context, session)
        raise Rollback  # nothing was written
    return bool(fence and fence.result)


def _find_waiting_fence(context: Context, session: Session) -> FenceRow | None:
    fence = context.store.fence.get(session, context.delivery.key)
    return fence if fence and fence.state is FenceState.WAITING and not find_conflict(context, session, fence) else None


def _move_to_inbox(context: Context, session: Session) -> int | None:
    """Insert the job's inbox row and return its generation, or None if a row exists."""
    store = context.store
    delivery = context.delivery
    lease = context.timeouts.recount_lease
    # Late deliveries of an evicted row still carry its generation, so the new row needs another one.
    fresh = evict_conflicting_row(session, store, delivery.arrival)
    if not store.inbox.add(session, delivery.arrival, lease=lease, deliveries=2, dispatches=1, fresh=fresh):
        return None
    row = store.inbox.find(session, delivery.key) if fresh else None
    return row.generation if row is not None else 0


def build_crash_failure(deliveries: int) -> Failure:
    """Return the failure of a job that has exceeded `max_deliveries`."""
    text = (
        f"delivered {deliveries - 1} times without an outcome: each time the worker died, or its connection broke, "
        "while the job ran"
    )
    return Failure(Kind.crashed, "WorkerLost", text)
