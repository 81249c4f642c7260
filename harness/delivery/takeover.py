"""Take over a job that another service enqueued to one of this service's queues.

A job is deduplicated by the service that runs it, but its inbox row belongs to the service that sent it. Unless the
row moves, no outcome ever deletes it.
"""

from harness.db.dbapi.direct import DirectSql
from harness.delivery.conflicts import has_different_arguments, reject_row
from harness.delivery.context import Context
from harness.delivery.protocol import is_abandoned
from harness.outcomes.outcome import Stale
from harness.store.fence import FenceState, Key


def take_over(context: Context) -> Stale | None:
    """Move the row of a message from another service's relay into this service.

    Returns:
        Stale if the sender's tables show that the message is out of date. Otherwise None, and the delivery continues.
    """
    store = context.store
    delivery = context.delivery
    arrival = delivery.arrival
    sender = delivery.relay_consumer
    if delivery.generation is None or sender is None or sender.partition("/")[0] == arrival.service:
        return None
    theirs = Key(arrival.job_id, sender)
    with context.begin("take_over") as session:
        store.fence.set_lock_timeout(session, context.timeouts.fence_wait_ms)
        fence = store.fence.get(session, theirs, lock=True)
        row = store.inbox.lock(session, theirs, delivery.generation)
        # A handler may have sent another task under its own ID and with its own headers.
        if (known := row or store.inbox.find(session, theirs)) is None:
            is_same_task = sender.partition("/")[2] in (arrival.task, arrival.consumer.partition("/")[2])
            return Stale() if fence and is_same_task else None
        if known.task != arrival.task:
            return None
        state = fence.state if fence else FenceState.WAITING
        if row is None or (state is FenceState.CLAIMED and not is_abandoned(context, session, row)):
            return Stale()
        if state is FenceState.DEAD:
            store.inbox.remove(session, theirs)
            return Stale(dead=True)
        store.stop_requests.move(session, theirs, arrival)
        for rows in store.job_rows:
            rows.follow(session, row.service, theirs, arrival)
        store.dead_letters.resolve(session, theirs, delivery.worker)  # another failure is this service's dead letter
        if state is not FenceState.DONE:  # the sender still has to recognise its duplicates
            store.fence.forget(session, theirs)
        if (ours := store.inbox.find(session, delivery.key)) is None:
            store.inbox.reassign(session, row, arrival.service, arrival.consumer)
            # The sender may have run the job before its queue moved: to a checkpoint, into a claim, or to its end.
            result = fence.result if fence else None
            has_run = result or state is not FenceState.WAITING
            if has_run and store.fence.take(session, delivery.key, state, relayed=False) and result:
                store.fence.keep_result(DirectSql.of(session), delivery.key, result)
        elif has_different_arguments(store, ours, row.arrival):
            reject_row(session, store, row, ours.arrival, delivery.worker)
        else:
            store.inbox.remove(session, theirs)
    if row.ordering_key is not None:
        store.wake.next_in_key(context.database, row.service, row.ordering_key)
    return None if ours is None else Stale()
