"""What becomes of a job that did not succeed: it waits in the inbox, or it is a dead letter.

`verdict` is for a failure: behind the fence, the policy decides between a back-off and a dead letter (`decide` in
`harness.core.policy`). Below it are the waits that spend no attempt (an eta, a busy fence, another job's turn).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.core.failure import Failure, Kind, Reason
from harness.core.message import jsonable
from harness.core.outcome import Dead, Deferred, Duplicate, Stale
from harness.core.policy import GiveUp, Policy, Retry, decide
from harness.db.database import Database, seconds_until
from harness.db.errors import DatabaseUnavailable, is_lock_timeout
from harness.delivery.poison import with_loss
from harness.delivery.protocol import (
    evict_other_content,
    is_other_content,
    settle_alone,
    take_fence,
    utc_now,
)
from harness.delivery.types import Delivery, Limits, row_arrival
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.ordering import Turn
from harness.store.store import Store

#: Takes the fence as `waiting` for a verdict, and returns the job's inbox row, if it has one. Raises NotOurs.
TakeForVerdict = Callable[[Session, Store, Delivery, Limits], InboxRow | None]
#: A job that waits for hours may fail often without spending an attempt: its newest failures are kept.
FAILURES_KEPT = 100
#: Seconds until the relay looks at a paused job. A worker may learn a moment later than the relay that a pause is over.
PAUSE_DELAY = 1.0
#: Seconds from the row's beginning to the first `NotReady`. An eta or a worker's absence is no part of the deadline.
_NOT_READY_AFTER = "not_ready_after"


class NotOurs(Exception):
    """Rolls back: this delivery may not decide, since the fence or the inbox row has gone on without it."""


def verdict(
    database: Database,
    store: Store,
    delivery: Delivery,
    failure: Failure,
    policy: Policy,
    limits: Limits,
    *,
    final: Reason | None = None,
    payload: Any = None,
    blocks: bool = False,
    take: TakeForVerdict | None = None,
) -> Deferred | Dead | Duplicate | Stale:
    """Record what becomes of the job after `failure`, in one transaction, fence first.

    With `final` it is dead for that reason, whatever the policy says. With `blocks` its ordering key then waits for a
    person. If another delivery has decided, the verdict is void and this delivery is a duplicate or stale.
    """
    try:
        with database.begin("verdict", delivery.key.job_id) as session:
            row = (take or take_for_verdict)(session, store, delivery, limits)
            return _record(session, store, delivery, row, failure, policy, final, payload, blocks)
    except NotOurs:
        return settle_alone(database, store, delivery, limits)


def take_for_verdict(session: Session, store: Store, delivery: Delivery, limits: Limits) -> InboxRow | None:
    """Take the fence as `waiting` and, for a delivery from the relay, its inbox row. Raises NotOurs."""
    if not take_fence(session, store, delivery, FenceState.WAITING, limits):
        raise NotOurs
    if delivery.generation is None:
        return None
    row = store.inbox.lock(session, delivery.key, delivery.generation)
    if row is None:
        raise NotOurs
    return row


def _record(
    session: Session,
    store: Store,
    delivery: Delivery,
    row: InboxRow | None,
    failure: Failure,
    policy: Policy,
    final: Reason | None,
    payload: Any,
    blocks: bool,
) -> Deferred | Dead:
    attempt = (row.attempts if row else 0) + 1
    earlier = row.failures if row else []
    if earlier and "lost" in earlier[-1]:
        # No failed attempt: it counts only where the job is dead for it.
        *earlier, lost = earlier
        failure = with_loss(failure, lost) if final is Reason.crashed else failure
    waited = -seconds_until(session, row.created_at) if row else 0.0
    entry = failure.to_dict() | {"at": utc_now(), "attempt": attempt, "worker": delivery.worker}
    if failure.kind is Kind.not_ready:
        after = [known[_NOT_READY_AFTER] for known in earlier if _NOT_READY_AFTER in known]
        entry[_NOT_READY_AFTER] = after[-1] if after else waited
        waited -= entry[_NOT_READY_AFTER]
    failures = add_failure(earlier, entry)
    match GiveUp(final) if final else decide(failure, attempt, policy, waited):
        case Retry(delay, spends_attempt):
            spent = attempt if spends_attempt else attempt - 1
            defer(session, store, delivery, row, delay=delay, attempts=spent, failures=failures)
            return Deferred(attempt, delay, failure, spends_attempt)
        case GiveUp(reason):
            letter_id = _dead_letter(session, store, delivery, row, reason, attempt, failures, payload, blocks)
            return Dead(reason, attempt, failure, letter_id)


def defer(
    session: Session,
    store: Store,
    delivery: Delivery,
    row: InboxRow | None,
    *,
    delay: float,
    attempts: int,
    failures: list[dict[str, Any]],
) -> None:
    """Let the job wait in the inbox. This transaction holds the fence, which says `waiting`."""
    if row is not None:
        store.inbox.defer(session, row.id, delay=delay, attempts=attempts, failures=failures)
        return
    # A row that is there all the same was left by a delivery that found the fence busy. It is replaced.
    evict_other_content(session, store, delivery.arrival)
    store.inbox.add(
        session, delivery.arrival, delay=delay, attempts=attempts, failures=failures, fresh=True, replace=True
    )


def _dead_letter(
    session: Session,
    store: Store,
    delivery: Delivery,
    row: InboxRow | None,
    reason: Reason,
    attempts: int,
    failures: list[dict[str, Any]],
    payload: Any,
    blocks: bool,
) -> int:
    """Write the dead letter and its audit row in place of the inbox row; the dead letter's number."""
    store.fence.set_state(session, delivery.key, FenceState.DEAD)
    if row is not None or not evict_other_content(session, store, delivery.arrival):
        store.inbox.remove(session, delivery.key)
    letter_id = store.dead_letters.write(
        session,
        row_arrival(delivery, row) if row else delivery.arrival,
        reason=reason,
        attempts=attempts,
        deliveries=row.deliveries if row else 1,
        failures=failures,
        payload=jsonable(payload),
    )
    if row is not None and row.position is not None:
        store.order.keep_position(session, letter_id, row.position, blocks=blocks)
    store.audit.write(
        session,
        service=delivery.arrival.service,
        actor=delivery.worker or "harness",
        action="dead_lettered",
        letter_id=letter_id,
        consumer=delivery.key.consumer,
        job_id=delivery.key.job_id,
        reason=str(reason),
        details={"attempts": attempts, "error_type": failures[-1]["error_type"]},
    )
    return letter_id


def add_failure(failures: Sequence[dict[str, Any]], entry: dict[str, Any]) -> list[dict[str, Any]]:
    """The failures with `entry`. The same `NotReady` again and again is one entry, with `times` and `first_at`."""
    last = failures[-1] if failures else {}
    if entry["kind"] == Kind.not_ready == last.get("kind") and all(
        entry.get(name) == last.get(name) for name in ("error_type", "fingerprint", "attempt")
    ):
        merged = entry | {"times": last.get("times", 1) + 1, "first_at": last.get("first_at", last["at"])}
        return [*failures[:-1], merged][-FAILURES_KEPT:]
    return [*failures, entry][-FAILURES_KEPT:]


# -- waits that spend no attempt ---------------------------------------------------------------------------------------


def wait_for_eta(
    database: Database, store: Store, delivery: Delivery, eta: datetime, limits: Limits
) -> Deferred | Duplicate | Stale | None:
    """Let the job wait in the inbox until `eta`, by the database's clock. None if that has passed."""
    try:
        with database.begin("eta", delivery.key.job_id) as session:
            delay = seconds_until(session, eta)
            if delay <= 0:
                return None
            row = take_for_verdict(session, store, delivery, limits)
            defer(session, store, delivery, row, delay=delay, attempts=row.attempts if row else 0, failures=[])
    except NotOurs:
        return settle_alone(database, store, delivery, limits)
    return Deferred(0, delay, Failure(Kind.retry_later, "Eta", f"waits until {eta.isoformat()}"), False)


def wait_while_paused(
    database: Database, store: Store, delivery: Delivery, limits: Limits
) -> Deferred | Duplicate | Stale:
    """Let a paused job wait in the inbox, where the relay holds it until the pause is over."""
    try:
        with database.begin("paused", delivery.key.job_id) as session:
            row = take_for_verdict(session, store, delivery, limits)
            attempts, failures = (row.attempts, row.failures) if row else (0, [])
            defer(session, store, delivery, row, delay=PAUSE_DELAY, attempts=attempts, failures=failures)
    except NotOurs:
        return settle_alone(database, store, delivery, limits)
    return Deferred(0, PAUSE_DELAY, Failure(Kind.retry_later, "Paused", "waits until a pause is over"), False)


def defer_as_busy(database: Database, store: Store, delivery: Delivery, limits: Limits) -> Deferred | Stale:
    """Make sure that the inbox has the job, due soon. The fence is not touched: another delivery holds it."""
    with database.begin("fence_busy", delivery.key.job_id) as session:
        if delivery.generation is not None:
            # A missing row means that the job is decided; a new one would outlive it. The delivery is not counted:
            # that it had to wait is no sign of a crash.
            if not store.inbox.put_back(session, delivery.key, delivery.generation, delay=limits.busy_delay):
                return Stale()
        elif (row := store.inbox.find(session, delivery.key)) is not None:
            if is_other_content(store, row, delivery.arrival):
                raise DatabaseUnavailable("the inbox has another content under this id: the fence is to decide first")
        else:
            store.fence.bound_waits(session, limits.fence_wait_ms)
            try:
                with session.begin_nested():
                    store.inbox.add(session, delivery.arrival, delay=limits.busy_delay)
            except DBAPIError as error:
                if not is_lock_timeout(error):
                    raise
                raise DatabaseUnavailable("the inbox row of this job is being written by another delivery") from error
    busy = Failure(Kind.retry_later, "Busy", "another delivery of this job is at work")
    return Deferred(0, limits.busy_delay, busy, False)


def defer_after_loss(database: Database, store: Store, delivery: Delivery, lost: Failure) -> Deferred | Stale:
    """Give the row back to the relay, so that the job runs again with whole time limits.

    This delivery was counted, but won't run: the next one counts in its place.
    """
    with database.begin("connection_lost", delivery.key.job_id) as session:
        if not store.inbox.put_back(session, delivery.key, delivery.generation or 0, delay=0.0):
            return Stale()
    return Deferred(0, 0.0, lost, False)


# -- order per key -----------------------------------------------------------------------------------------------------


class OutOfTurn(Exception):
    """Rolls back: it is another job's turn. `taken`: that job is at work now."""

    def __init__(self, taken: bool) -> None:
        super().__init__(taken)
        self.taken = taken


def take_turn(session: Session, store: Store, delivery: Delivery) -> None:
    """Lock the delivery's ordering key until this transaction ends. Raises OutOfTurn.

    The relay sends a row when it has its turn. By now it may have lost it: to the replay of an older job, or to a
    second delivery after an expired lease. A row that is gone is noticed when it is claimed.
    """
    turn = store.order.take_turn(session, delivery.key, delivery.generation or 0)
    if turn in (Turn.behind, Turn.taken):
        raise OutOfTurn(turn is Turn.taken)
    failpoint("turn_taken", delivery.key.job_id)


def defer_out_of_turn(
    database: Database, store: Store, delivery: Delivery, limits: Limits, taken: bool
) -> Deferred | Stale:
    """Give the row back to the relay, which finds whose turn it is. The delivery is not counted."""
    delay = limits.busy_delay if taken else 0.0
    with database.begin("out_of_turn", delivery.key.job_id) as session:
        if not store.inbox.put_back(session, delivery.key, delivery.generation or 0, delay=delay):
            return Stale()
    why = Failure(Kind.retry_later, "OutOfTurn", "another job of its ordering key comes first")
    return Deferred(0, delay, why, False)


def wake_next(database: Database, store: Store, delivery: Delivery) -> None:
    """Once the outcome has committed, make the next job of its ordering key due. Never raises.

    If only so many deliveries of the job may be in flight, also wake the relay for the rows that wait for room.
    """
    failpoint("before_pass_on", delivery.key.job_id)
    if delivery.ordered is not None:
        store.wake.next_of(database, delivery.arrival.service, delivery.ordered)
    if delivery.capped:
        store.wake.room_for(database, delivery.arrival.service, delivery.arrival.consumer)
    failpoint("after_pass_on", delivery.key.job_id)
