"""The poison check: how often was a job delivered without an outcome? One that kills its worker each time is dead.

A delivery that the broker calls redelivered, or that the relay has sent again, is counted before it runs.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sqlalchemy.orm import Session

from harness.core.failure import Failure, Kind
from harness.core.outcome import Duplicate, Stale
from harness.db.database import Database
from harness.delivery.protocol import check_content, evict_other_content, settle, take_fence, utc_now
from harness.delivery.types import Delivery, Limits
from harness.store.fence import FenceState
from harness.store.store import Store


def count_delivery(
    database: Database, store: Store, delivery: Delivery, limits: Limits
) -> tuple[Delivery, int] | Duplicate | Stale:
    """Count this delivery before it runs, in a transaction of its own. It goes on as one of the inbox.

    A delivery straight from the broker first moves its job into the inbox. Its first delivery was not counted, so the
    first that the broker calls redelivered is the second.
    """
    with database.begin("redelivery", delivery.key.job_id) as session:
        if delivery.generation is None:
            if take_fence(session, store, delivery, FenceState.WAITING, limits):
                if (generation := _move_in(session, store, delivery, limits)) is not None:
                    _note_loss(session, store, delivery)
                    return delivery.after_count(generation), 2
                # The row is there: of a delivery that found the fence busy, or of a producer's transaction.
            else:
                fence = store.fence.look(session, delivery.key)
                if fence is None or fence.state is not FenceState.WAITING:
                    return settle(session, store, delivery)
                check_content(session, store, delivery, fence)  # else it would count the row of another content
        store.fence.bound_waits(session, limits.fence_wait_ms)
        deliveries = store.inbox.count_delivery(
            session, delivery.key, delivery.generation or 0, lease=limits.recount_lease
        )
        if deliveries is None:
            return settle(session, store, delivery)
        _note_loss(session, store, delivery)
        return delivery.after_count(), deliveries


def _note_loss(session: Session, store: Store, delivery: Delivery) -> None:
    if delivery.lost is not None:
        entry = delivery.lost.to_dict() | {"at": utc_now(), "worker": delivery.worker}
        store.inbox.note_loss(session, delivery.key, entry)


def _move_in(session: Session, store: Store, delivery: Delivery, limits: Limits) -> int | None:
    """Put the job into the inbox with two deliveries. The row's generation, or None if a row is there already."""
    # An evicted row's late deliveries have its generation: the new row must get another one.
    fresh = evict_other_content(session, store, delivery.arrival)
    if not store.inbox.add(
        session, delivery.arrival, lease=limits.recount_lease, deliveries=2, dispatches=1, fresh=fresh
    ):
        return None
    row = store.inbox.find(session, delivery.key) if fresh else None
    return row.generation if row is not None else 0


def killed_its_workers(deliveries: int) -> Failure:
    """The failure of a job that was delivered once too often. `with_loss` adds what is known of the last time."""
    text = (
        f"delivered {deliveries - 1} times without an outcome: each time the worker died, or its connection broke, "
        "while the job ran"
    )
    return Failure(Kind.crashed, "WorkerLost", text)


def with_loss(failure: Failure, lost: dict[str, Any]) -> Failure:
    """`failure` with the error of a lost connection, as the inbox row has it."""
    text = f"{failure.message}. The last time {lost['message']}"
    return replace(failure, message=text, traceback=lost["traceback"], fingerprint=lost["fingerprint"])
