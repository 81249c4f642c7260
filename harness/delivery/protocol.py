"""Read and lock the fence and inbox row of a delivery, and apply the admission decision to them."""

import math
import time
from dataclasses import replace

from sqlalchemy import func, literal, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.db.database import seconds_until
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import is_lock_timeout
from harness.db.tripwire import Support
from harness.delivery.admission import NextStep, Stored, admit, removes_row
from harness.delivery.conflicts import find_conflict, has_different_arguments, reject_row
from harness.delivery.context import (
    Abandoned,
    Context,
    Failed,
    FenceContended,
    Held,
    MayBeEarly,
    NotOwner,
    OutOfTurn,
    Result,
    Rollback,
    UnknownRow,
)
from harness.delivery.types import parse_claim_number, with_row
from harness.failures.failure import Failure, Kind
from harness.outcomes.outcome import Deferred, Duplicate, Stale
from harness.store.audit import Action
from harness.store.fence import FenceRequest, FenceState, Key, SenderCheck, Taken
from harness.store.inbox import InboxRow, RowLock
from harness.store.leases.holders import RUN
from harness.store.ordering import Turn
from harness.store.store import Store

#: Milliseconds to wait for a locked fence, inbox row or dead letter.
WAIT_MS = 5000
#: Milliseconds after which a wait for a fence means that another delivery of the job is running.
CONTENDED_MS = 10
#: Seconds that a run has to record its failure after its rollback, and between checks of whether it has.
RECORD_WAIT = 2.0
_RECORD_POLL = 0.05


def take_ownership(
    context: Context,
    sql: DirectSql,
    state: FenceState,
    time_limit: float | None = None,
    result: bytes | None = None,
    *,
    is_running: bool = False,
    is_patient: bool = False,
    needs_message: bool = True,
    tripwire: Support | None = None,
    check: SenderCheck | None = None,
    pins: int | None = None,
) -> Held | NotOwner | OutOfTurn:
    """Take the fence as `state`, then the inbox row and the ordering key. Unless that succeeds, roll back.

    If another delivery holds the fence, this raises `FenceContended` at once. With `is_patient`, or for an eager job,
    it waits for `fence_wait` seconds and then raises a plain lock timeout. A job that `is_running`, between two
    checkpoints, waits in the same way, and keeps its turn although an earlier job has been replayed. Its row is only
    locked, so that the next checkpoint need not store the message again. Unless the caller `needs_message`, a row that
    stays is not read whole either. With `check`, `NotOwner` may also mean that a sender is open: see `explain_refusal`.
    The leases of the run `pins` are pinned too, where that takes no round trip of its own.
    """
    delivery = context.delivery
    remember = context.timeouts.remember
    waits = is_running or is_patient or context.is_eager
    timeouts = context.timeouts.for_transaction(sql, time_limit, None if waits else CONTENDED_MS)
    digest = delivery.arrival.digest
    generation = delivery.generation
    request = FenceRequest(
        delivery.key, state, delivery.relayed, digest, remember, timeouts, result, tripwire, check, pins
    )
    try:
        if generation is None:
            taken = context.store.fence.acquire(sql, request)
            return NotOwner() if taken is None else Held(None, taken.result, taken.xid)
        if not is_running and (taken := _start_enqueued(context, sql, request)):
            return Held(None, taken.result, taken.xid)
        return _take_relayed(context, sql, request, generation, is_running=is_running, needs_message=needs_message)
    except DBAPIError as error:
        if waits or error.orig is None or not is_lock_timeout(error):
            raise
        raise FenceContended(error.statement, error.params, error.orig, error.hide_parameters) from error


def explain_refusal(refusal: NotOwner | OutOfTurn, check: SenderCheck | None) -> Result:
    """Return the result of an attempt for which `take_ownership` was called with `check`, and took nothing."""
    return MayBeEarly() if check and isinstance(refusal, NotOwner) else refusal


def _start_enqueued(context: Context, sql: DirectSql, request: FenceRequest) -> Taken | None:
    """Take the fence and delete a row that holds only its message. The job then runs like a producer's delivery."""
    delivery = context.delivery
    function = request.tripwire and request.tripwire.start_enqueued_function
    if not function or delivery.generation != 0 or delivery.ordered is not None or delivery.has_callbacks:
        return None
    if context.spec is None or context.spec.is_leased or may_be_late(context):  # such jobs need the row's age
        return None
    return context.store.fence.start(sql, function, request)


def _take_relayed(
    context: Context, sql: DirectSql, request: FenceRequest, generation: int, *, is_running: bool, needs_message: bool
) -> Held | NotOwner | OutOfTurn:
    store = context.store
    key = request.key
    facts = context.delivery.get_facts()
    ordered = context.delivery.ordered is not None and request.state is not FenceState.WAITING
    removes = request.state is FenceState.DONE and removes_row(facts)
    if removes and not is_running and store.relayed_fence.is_available(sql):
        taken, row = store.relayed_fence.call(sql, request, generation)
    else:
        arrival = context.delivery.arrival if is_running or not (removes or needs_message) else None
        taken, row = store.relayed_fence.lock(sql, request, RowLock(store.inbox, key, generation, arrival))
        if row and removes and not is_running:
            store.inbox.remove_running(sql, key)
    if taken is None:
        return NotOwner()
    turn = Turn.ours
    # The row had its key's turn when it was sent, but may have lost the turn through a replay or an expired lease.
    if ordered and row and row.position and (turn := store.order.try_lock_key(sql, row.id, row.position)) is Turn.ours:
        failpoint("turn_taken", key.job_id)
    has_turn = turn is Turn.ours or (is_running and turn is Turn.behind)
    match admit(facts, Stored(None, row.generation if row else None, has_turn=has_turn)).step:
        case NextStep.RUN:
            context.stored_at = row.created_at if row else None
            return Held(row, taken.result, taken.xid, taken.pinned)
        case NextStep.WAIT_FOR_TURN:
            return OutOfTurn(turn is Turn.taken)
    return NotOwner()


def yield_to_other_delivery(context: Context) -> bool:
    """Wait until the delivery that holds the fence has an outcome. Raises a lock timeout after `fence_wait` seconds.

    A run that fails gives up the fence with its rollback, and takes it again to record the failure. A copy that took
    it in between would run at once and uncounted, and the failure would be lost.

    Returns:
        Whether the other delivery is still running, and only gave up the fence for a checkpoint.
    """
    checkpoints: set[bytes] = set()
    # Count the checks, because time spent behind a long run says nothing about whether it will record its failure.
    for _ in range(max(math.ceil(min(RECORD_WAIT, context.timeouts.fence_wait) / _RECORD_POLL), 1)):
        held = _wait_for_fence(context)
        if not isinstance(held, Held):
            return False
        checkpoints.add(bytes(held.checkpoint or b""))
        if len(checkpoints) > 1:
            return True
        time.sleep(_RECORD_POLL)
    return False


def _wait_for_fence(context: Context) -> Held | NotOwner | OutOfTurn:
    """Take the fence and give it up again. A long wait gets a connection of its own, as the job's run would."""
    if (quota := context.database.quota) is None:
        return _touch_fence(context, is_patient=True)
    try:
        return _touch_fence(context, is_patient=False)
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
    with quota.exempt():
        return _touch_fence(context, is_patient=True)


def _touch_fence(context: Context, *, is_patient: bool) -> Held | NotOwner | OutOfTurn:
    with context.begin("yield_fence") as session:
        held = take_ownership(context, DirectSql.of(session), FenceState.WAITING, is_patient=is_patient)
        raise Rollback
    return held


def take_claim(context: Context, session: Session, state: FenceState, claim: int) -> Held | NotOwner:
    """Turn a claimed fence into `state` and take the inbox row of that claim. Unless that succeeds, roll back."""
    store = context.store
    delivery = context.delivery
    if not store.fence.leave_claim(session, delivery.key, state, context.timeouts.fence_wait_ms):
        return NotOwner()
    removes = state is FenceState.DONE and removes_row(delivery.get_facts())
    row = (store.inbox.remove_delivered if removes else store.inbox.lock)(session, delivery.key, claim)
    if row is None:
        return NotOwner()
    # A job releases its own names after its commit. Its transaction's snapshot may predate the leases' last renewal.
    is_released_later = state is FenceState.DONE and context.leases
    if not is_released_later and context.spec and context.spec.is_leased and store.holders.is_available(session):
        context.leases |= store.holders.release(DirectSql.of(session), claim)
    return Held(row)


def may_be_late(context: Context) -> bool:
    """Return whether a producer's message has an expiry or appears to be old, so that `check_age` may fail it."""
    expires = context.delivery.expires
    sent_at = context.delivery.sent_at
    is_old = sent_at is not None and time.time() - sent_at.timestamp() > context.timeouts.too_old / 2
    return is_old or expires is not None


def check_age(context: Context, sql: DirectSql, row: InboxRow | None) -> Failed | None:
    """Fail a job that has expired, or is so old that the fence of an earlier run may have been pruned.

    The database's clock is queried only if the message has an expiry or appears to be old.
    """
    expires = context.delivery.expires
    sent_at = context.delivery.sent_at
    too_old = context.timeouts.too_old
    if expires is not None and sql.get_session().scalar(select(func.statement_timestamp() >= literal(expires))):
        return Failed(Failure(Kind.expired, "Expired", f"expired at {expires.isoformat()} before it could run"))
    if sent_at is None or too_old == math.inf or (row is not None and row.letter_id is not None):
        return None  # a replay is an operator's decision
    if row is not None:
        late = (row.created_at - sent_at).total_seconds() > too_old  # time spent in the inbox does not count
    else:
        late = may_be_late(context) and -seconds_until(sql.get_session(), sent_at) > too_old
    if not late:
        return None
    text = f"sent at {sent_at.isoformat()}: its fence may have been pruned, so it may already have run"
    return Failed(Failure(Kind.too_old, "TooOld", text))


def classify_unowned(context: Context, *, check_arguments: bool = True) -> Result:
    """Run `classify_unowned_in` in a separate transaction."""
    with context.begin("duplicate") as session:
        context.store.fence.set_lock_timeout(session, context.timeouts.fence_wait_ms)
        return classify_unowned_in(context, session, check_arguments=check_arguments)


def classify_unowned_in(context: Context, session: Session, *, check_arguments: bool = True) -> Result:
    """Classify a delivery that does not own its job. If the job is done, close its dead letter and inbox row."""
    store = context.store
    delivery = context.delivery
    # Locking writes to the WAL, so the COMMIT waits until a synchronous standby has the fence too.
    fence = store.fence.get(session, delivery.key, lock=True)
    row = store.inbox.find(session, delivery.key)
    conflict = find_conflict(context, session, fence) if fence and check_arguments else None
    claimed = fence is not None and fence.state is FenceState.CLAIMED
    stored = Stored(
        fence.state if fence else None,
        row.generation if row else None,
        other_arguments=conflict is not None,
        claim_abandoned=claimed and row is not None and is_abandoned(context, session, row),
    )
    step, removes = admit(delivery.get_facts(), stored)
    is_decided = step is not NextStep.RUN  # otherwise the job is unfinished, and only its row can bring it back
    if removes and is_decided and row is not None and not has_different_arguments(store, row, delivery.arrival):
        store.inbox.remove_delivered(session, delivery.key, row.generation)
    match step:
        case NextStep.CONFLICT if conflict:
            return conflict
        case NextStep.DUPLICATE if fence:
            store.dead_letters.resolve(session, delivery.key, delivery.worker)
            return Duplicate(fence.result, fence.at)
        case NextStep.ABANDONED if row:
            return Abandoned(row.generation)
        case NextStep.UNKNOWN_ROW:
            return UnknownRow()
    return Stale(dead=stored.fence == FenceState.DEAD)


def is_abandoned(context: Context, session: Session, row: InboxRow) -> bool:
    """Return whether the claim is abandoned: the relay found it expired, or the worker saw its process die."""
    delivery = context.delivery
    holders = context.store.holders
    if delivery.claim is not None and parse_claim_number(delivery.claim) == row.generation:
        return True
    if row.generation != delivery.generation or seconds_until(session, row.available_at) > 0:
        return False
    # After a long outage the row is due before its worker has renewed, which resets `dispatches`. If the row is
    # dispatched twice, the worker is gone and no relay expires leases.
    if row.dispatches > 1 or not holders.is_available(session):
        return True
    # A run takes its slots a moment after its own lease, so the slots can outlast the lease by one relay pass.
    name = RUN if context.spec is not None and not context.spec.atomic else None
    return not holders.is_alive(session, row.generation, name)


def rekey(context: Context) -> Result:
    """Move a job to the key under which it is deduplicated. The relay then sends it again.

    The row was written before a rename, by a worker that did not know the task, or under the hash of its ID.
    """
    assert context.spec is not None
    store = context.store
    delivery = context.delivery
    key = Key(*delivery.get_current_key(context.spec))
    with context.begin("rename") as session:
        store.fence.set_lock_timeout(session, context.timeouts.fence_wait_ms)
        fence = store.fence.get(session, delivery.key, lock=True)
        row = store.inbox.lock(session, delivery.key, delivery.generation or 0)
        if row is None or (fence and fence.state in (FenceState.DONE, FenceState.DEAD)):
            return NotOwner()
        if fence and fence.state is FenceState.CLAIMED:
            return Abandoned(row.generation)  # the job would run a second time under the new name
        store.inbox.remove_delivered(session, delivery.key, row.generation)
        store.fence.forget(session, delivery.key)
        _move_row(context, session, row, key, fence.result if fence else None)
    return Deferred(0, 0.0, Failure(Kind.retry_later, "Rekeyed", f"continues as {key.consumer}"), False)


def _move_row(context: Context, session: Session, row: InboxRow, key: Key, checkpoint: bytes | None) -> None:
    store = context.store
    actor = context.delivery.worker
    arrival = replace(with_row(context.delivery.arrival, row), job_id=key.job_id, consumer=key.consumer)
    store.stop_requests.move(session, row.key, arrival)
    existing = store.inbox.find(session, key)
    if existing is not None and has_different_arguments(store, existing, arrival):
        reject_row(session, store, row, existing.arrival, actor)
        return
    if checkpoint and store.fence.take(session, key, FenceState.WAITING, relayed=False, digest=arrival.digest):
        store.fence.keep_result(DirectSql.of(session), key, checkpoint)
    for rows in store.job_rows:
        rows.follow(session, row.service, row.key, arrival)
    if row.letter_id is not None:
        store.dead_letters.rekey(session, row.letter_id, key.consumer, actor, key.job_id)
        _discard_if_ended(session, store, key, row.letter_id, actor or "harness")
    added = store.inbox.add(session, arrival, attempts=row.attempts, failures=row.failures, letter_id=row.letter_id)
    if not added and row.letter_id is not None:
        store.inbox.link_dead_letter(session, key, row.letter_id)


def _discard_if_ended(session: Session, store: Store, key: Key, letter_id: int, actor: str) -> None:
    """Close a dead letter that has moved to a dead fence. Its replay will be stale, and would leave it open."""
    fence = store.fence.get(session, key)
    if fence is None or fence.state is not FenceState.DEAD:
        return
    letter = store.dead_letters.get_open(session, key)
    if letter is not None and letter.id == letter_id:
        reason = "another copy of this job has already been dropped or discarded"
        store.dead_letters.discard(session, [letter_id], actor=actor, reason=reason)
        store.dead_letters.audit_action(session, letter, actor, Action.discarded, reason)


def lock_fence(session: Session, store: Store, key: Key, wait_ms: int) -> FenceState:
    """Lock the job's fence and return its state. A missing fence is inserted, to keep the job from running."""
    while True:
        fence = store.fence.get(session, key, lock=True)
        if fence is not None:
            return fence.state
        taken = store.fence.take(session, key, FenceState.DEAD, relayed=False, wait_ms=wait_ms)
        store.fence.set_lock_timeout(session, wait_ms)
        if taken:
            return FenceState.DEAD
