"""Count the deliveries of a job that ended without an outcome, to stop a job that keeps killing its worker.

A crash counts against every job that was running. So that only its cause becomes a dead letter, an atomic job's last
delivery does not run beside another *suspect* of its queue: a job that has lost at least two deliveries.

A crash can leave a job with two messages: the broker's redelivery, and the relay's once the row's lease has expired.
A run locks its row only after it has been counted, so both can be counted if they arrive together.
"""

from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.delivery.conflicts import evict_conflicting_row, find_conflict, utc_now
from harness.delivery.context import Context, Held, NotOwner, Rollback
from harness.delivery.protocol import take_ownership
from harness.failures.failure import Failure, Kind
from harness.failures.failure_records import PartialFailure
from harness.outcomes.outcome import Deferred
from harness.store.fence import FenceRow, FenceState
lazy from harness.store.running.suspects import Suspects

#: The delivery from which a job is a suspect. Any restart can cause a second one, and must slow nothing.
SUSPECT_FROM = 3
_WAITS = Failure(Kind.retry_later, "LastDelivery", "waits for another job that may have killed its worker")


def count_delivery(context: Context, *, will_run: bool = False) -> int | NotOwner | Deferred:
    """Count this delivery in a transaction of its own and return the total. It then belongs to the job's inbox row.

    A delivery that `will_run` is instead deferred, and not counted, if it has to wait for another suspect.
    """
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
        elif will_run and is_suspect(context, deliveries) and not _admit_suspect(context, session, deliveries):
            return _defer_suspect(context, session, generation)
    context.delivery = delivery.after_count(generation)
    return deliveries


def is_suspect(context: Context, deliveries: int) -> bool:
    """Return whether the delivery with this number may have to wait for another job. A claim has its own count."""
    spec = context.spec
    is_fenced = spec is not None and spec.atomic and spec.external is None
    return is_fenced and SUSPECT_FROM <= deliveries <= context.timeouts.max_deliveries


def _admit_suspect(context: Context, session: Session, deliveries: int) -> bool:
    """Return whether a suspect may start. A last delivery waits for any suspect, and the others only for a last one."""
    suspects = context.store.get(Suspects)
    key = context.delivery.key
    service = context.delivery.arrival.service
    last = context.timeouts.max_deliveries
    queue = suspects.reset_dispatches(session, key)
    suspects.lock_queue(session, service, queue)
    fewest = SUSPECT_FROM if deliveries == last else last
    return not suspects.has_other_started(session, service, queue, key, deliveries=fewest)


def _defer_suspect(context: Context, session: Session, generation: int) -> Deferred:
    """Return a suspect to the relay. Another of its messages may have been admitted, and must not start unnoticed."""
    delay = context.timeouts.busy_delay
    context.store.inbox.put_back(session, context.delivery.key, generation, delay=delay)
    context.store.get(Suspects).supersede(session, context.delivery.key)
    return Deferred(0, delay, _WAITS, False)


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
