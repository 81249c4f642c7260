"""Replay and discard dead letters.

`replay` returns a dead job to the inbox; the relay publishes it and the fence deduplicates it. These functions do not
authorise: operator requests go through `Admin`.
"""

import json
import logging
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import Any

import tenacity
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import Message, decode_body, jsonable
from harness.core.errors import (
    AlreadyReplayed,
    DeadLetterChanged,
    DeadLetterClosed,
    IdTaken,
    JobBusy,
    NoMessage,
    NoSuchDeadLetter,
    NotConfirmed,
    ReasonMissing,
    Refused,
)
from harness.core.failpoints import failpoint
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable, is_lock_timeout
from harness.delivery.conflicts import evict_conflicting_row
from harness.delivery.protocol import WAIT_MS, lock_fence
from harness.failures.failure import Reason
from harness.failures.reasons import CHECK_BEFORE_REPLAY, UNBUILT_ADVICE, UNSTORABLE_ADVICE, UNSTORABLE_KEY
from harness.maintenance.batches import BATCH_SIZE, Batches
from harness.outcomes.outcome import Discarded, Events, Replayed
from harness.store.audit import Action
from harness.store.dead_letters import DeadLetter, Destination, is_withdrawn
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival, InboxRow, is_outside
from harness.store.replay_order import ReplayOrder, sort_within_keys
from harness.store.store import FeatureRowsUnavailable, Store

log = logging.getLogger("harness")
#: The lock timeout per dead letter in a batch, where waits add up.
WAIT_MS_OF_MANY = 1000
#: Celery's hard and soft time limit in a message that leaves both to the worker.
_NO_LIMITS = [None, None]


class Result(StrEnum):
    """The result of an action on a dead letter."""

    replayed = "replayed"
    resolved = "resolved"
    """The job had already succeeded, so the dead letter was closed and nothing was sent."""
    discarded = "discarded"


#: Called inside an action's transaction with its result.
Then = Callable[[Session, Result], None]


def replay(
    database: Database,
    store: Store,
    service: str,
    letter_id: int,
    actor: str,
    events: Events,
    reason: str | None = None,
    *,
    seen: int | None = None,
    wait_ms: int = WAIT_MS,
    to: Destination | None = None,
    then: Then | None = None,
    rerun_finished: bool = False,
    no_effect: bool = False,
    out_of_order: bool = False,
    dry_run: bool = False,
    part_of: str | None = None,
) -> Result:
    """Run an open dead letter's job again, with the same ID and bytes and a full set of attempts.

    Args:
        seen: The dead letter's replay count when the caller decided.
        wait_ms: Lock timeout in milliseconds.
        to: A different task, queue or time limits. A different queue also moves a replayed job that still waits.
        then: Adds writes to the transaction.
        rerun_finished: Confirms the replay of a task that swallowed its error and returned normally.
        no_effect: States that a job whose outcome is in doubt did not take effect. `reason` is the evidence.
        out_of_order: Confirms that the job may run before an earlier pending dead letter of its ordering key.
        dry_run: Makes the same checks, but changes nothing.
        part_of: Names the bulk action to which this belongs, for the audit log.

    Returns:
        `replayed`, or `resolved` if the job had already succeeded.

    Raises:
        Refused: It was replayed since `seen`, or cannot be replayed. Nothing was changed.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """

    def requeue(locked: Locked) -> Result:
        if locked.letter.has_no_message:
            raise NoMessage(
                f"Dead letter {letter_id} is a callback that could not be serialised, so it cannot be replayed. "
                f"{UNBUILT_ADVICE.do} Its arguments: celery -A yourapp harness dead-letters show {letter_id}"
            )
        if locked.letter.error_message.startswith(UNSTORABLE_KEY):  # no worker would find the row under its escaped ID
            raise Refused(
                f"Dead letter {letter_id} cannot be replayed. {UNSTORABLE_ADVICE.said}. {UNSTORABLE_ADVICE.do}"
            )
        if locked.letter.reason is Reason.swallowed and not rerun_finished:
            raise build_not_confirmed([letter_id])
        if locked.letter.reason in CHECK_BEFORE_REPLAY and locked.row is None:
            check_no_effect(f"The job of dead letter {letter_id}", no_effect, reason)
        if not out_of_order:
            check_order(locked.session, store, locked.letter)
        if dry_run:
            _check_destination(store, locked, to or Destination())
        else:
            _requeue(store, locked, actor, reason, to or Destination(), part_of)
        return Result.replayed

    lock = lock_dead_letter("replay", database, store, service, letter_id, wait_ms, to)
    if dry_run:
        return _rehearse(requeue, lock)
    return _apply(requeue, lock, database, store, events, actor, reason, seen, then)


def build_not_confirmed(letter_ids: Sequence[int]) -> NotConfirmed:
    """Build the error for a replay of swallowed errors without `rerun_finished`."""
    which = f"dead letter {letter_ids[0]}" + (f" and {len(letter_ids) - 1:,} more" if letter_ids[1:] else "")
    return NotConfirmed(
        f"The task of {which} returned normally, so a replay repeats its work. Nothing was done. Confirm with "
        "rerun_finished in the API, --rerun-finished in the CLI, or the checkbox in a form."
    )


class Overtakes(NotConfirmed):
    """The job would run before that of the pending dead letter `earlier_id`, which has the same ordering key."""

    earlier_id: int


def check_order(session: Session, store: Store, letter: DeadLetter) -> None:
    """Raise Overtakes if a dead letter's job would run before an earlier one of its ordering key."""
    if letter.sequence is None:
        return
    earlier_id = store.get(ReplayOrder).find_overtaken(session, letter.service, [letter.id]).get(letter.id)
    if earlier_id is None:
        return
    earlier = store.dead_letters.get(session, letter.service, earlier_id)
    is_same_tenant = earlier is not None and earlier.tenant == letter.tenant
    which = f"dead letter {earlier_id}" if is_same_tenant else "another tenant's dead letter"
    error = Overtakes(
        f"Dead letter {letter.id} would overtake {which}, which is earlier in the same ordering key and still "
        "pending. Nothing was done. Replay or discard the earlier one first. To run this one regardless, confirm "
        "with out_of_order in the API and in Python, --out-of-order in the CLI, or the checkbox on its page."
    )
    error.earlier_id = earlier_id
    raise error


def check_no_effect(subject: str, is_stated: bool, evidence: str | None) -> None:
    """Raise NotConfirmed unless the operator has stated that a job did not take effect, and given the evidence."""
    if is_stated and not (evidence and evidence.strip()):
        raise NotConfirmed("A statement of no effect needs your evidence as its reason, or --note. Nothing was done.")
    if not is_stated:
        raise NotConfirmed(
            f"{subject} may have taken effect, so a replay could repeat it. Nothing was done. If you have checked "
            "that it did not, state so and give your evidence: --no-effect and --note in the CLI, no_effect with a "
            'note or reason in the API, in Python and in harness.replay, or "It did not" in the console.'
        )


def _apply(
    change: Callable[[Locked], Result],
    lock: AbstractContextManager[Locked],
    database: Database,
    store: Store,
    events: Events,
    actor: str,
    reason: str | None,
    seen: int | None,
    then: Then | None,
) -> Result:
    """Commit a replay or discard and announce it. A job that has already succeeded is resolved instead."""
    with lock as locked:
        letter = locked.letter
        result = Result.resolved
        if locked.done:
            store.dead_letters.resolve(locked.session, letter.key, actor, reason)
        else:
            if locked.row is None:
                check_unchanged(letter, seen)
            elif seen not in (None, letter.replays):
                raise _already_replayed(letter.id)
            result = change(locked)
        if then is not None:
            then(locked.session, result)
    wake_key(database, store, letter)
    if result is not Result.resolved:
        events.emit((Replayed if result is Result.replayed else Discarded)(letter.id, actor, letter.service))
    return result


class _Rehearsed(Exception):
    """Rolls back the transaction of a dry run."""


def _rehearse(check: Callable[[Locked], Result], lock: AbstractContextManager[Locked]) -> Result:
    """Return the result that `_apply` would have, and roll back."""
    with suppress(_Rehearsed), lock as locked:
        result = Result.resolved if locked.done else check(locked)
        raise _Rehearsed
    return result


def _check_destination(store: Store, locked: Locked, to: Destination) -> None:
    """Raise what `_requeue` would raise for this destination. The caller rolls back."""
    letter = locked.letter
    arrival, _ = _redirected(letter.arrival, to)
    if arrival.consumer != letter.consumer:
        _move_fence(locked.session, store, letter, Key(letter.job_id, arrival.consumer))


def _requeue(
    store: Store, locked: Locked, actor: str, reason: str | None, to: Destination, part_of: str | None
) -> None:
    letter = locked.letter
    session = locked.session
    failpoint("replay_held", letter.job_id)
    arrival, changes = _redirected(letter.arrival, to)
    if arrival.consumer != letter.consumer:
        _move_fence(session, store, letter, Key(letter.job_id, arrival.consumer))
        copy_once_fences(session, store, letter, arrival)
        store.stop_requests.move(session, letter.key, arrival)
    if changes:
        store.dead_letters.redirect(session, letter.id, arrival)
    if locked.row is None:
        store.fence.set_state(session, Key(letter.job_id, arrival.consumer), FenceState.WAITING)
        if letter.sequence is not None and (sequence := store.order.get_sequence(session, letter.id)) is not None:
            arrival = replace(arrival, sequence=sequence)  # its old position, even after `harness reorder`
        store.inbox.add(session, arrival, fresh=True, replace=True, letter_id=letter.id)
    else:
        moved, changes = _redirected(locked.row.arrival, to)  # `retry()` may have changed its arguments
        store.inbox.resend(session, locked.row, moved.message)
    store.dead_letters.replayed(session, [letter.id], actor)
    store.dead_letters.audit_action(session, letter, actor, Action.replayed, reason, part_of, **changes)
    failpoint("replay_written", letter.job_id)


def copy_once_fences(session: Session, store: Store, letter: DeadLetter, successor: Arrival) -> None:
    """Keep the steps that a dead job has committed from running again under another ID or consumer."""
    try:
        for rows in store.job_rows:
            rows.follow(session, letter.service, letter.key, successor)
    except FeatureRowsUnavailable as error:
        raise Refused(str(error)) from error


def _redirected(arrival: Arrival, to: Destination) -> tuple[Arrival, dict[str, Any]]:
    """Return the job with its new task, queue and time limits, and the changes for the audit log."""
    changes: dict[str, Any] = {}
    message = arrival.message
    if to.current_limits:
        cleared, limits = _clear_limits(message)
        if limits and limits != _NO_LIMITS:
            changes["time_limits"] = {"from": jsonable(limits), "to": _NO_LIMITS}
            message = cleared
    if to.queue is not None and to.queue != message.queue:
        changes["queue"] = {"from": message.queue, "to": to.queue}
        message = replace(message, queue=to.queue)
    if to.task is not None and to.consumer is not None and to.task != arrival.task:
        changes["task"] = {"from": arrival.task, "to": to.task}
        message = replace(message, headers=message.headers | {"task": to.task})
        arrival = replace(arrival, task=to.task, consumer=to.consumer)
    return replace(arrival, message=message), changes


def _clear_limits(message: Message) -> tuple[Message, object]:
    """Return the message without its time limits, and those limits. Celery's protocol 1 has them in the body."""
    headers = message.headers
    if "timelimit" in headers:
        return replace(message, headers=headers | {"timelimit": _NO_LIMITS}), headers["timelimit"]
    try:
        payload = json.loads(decode_body(message))  # any other deserializer could be pickle
    except ValueError, RecursionError, zlib.error:
        if "task" in headers:
            return message, None
        raise Refused(
            "Time limits can be cleared only with Celery's protocol 2, or in up to 1 MB of JSON. Replay it with its "
            "stored limits, or send it again with a new ID."
        ) from None
    if not isinstance(payload, dict):
        return message, None
    body = json.dumps(payload | {"timelimit": _NO_LIMITS}).encode()
    headers = {name: value for name, value in headers.items() if name != "compression"}
    return replace(message, body=body, content_encoding="utf-8", headers=headers), payload.get("timelimit")


def _move_fence(session: Session, store: Store, letter: DeadLetter, key: Key) -> None:
    """Move the job to another consumer's fence. Raises IdTaken if that consumer has used the ID."""
    known = store.fence.get(session, key, lock=True)
    is_used = known is not None or store.inbox.find(session, key) or store.dead_letters.get_open(session, key)
    if is_used or not store.fence.take(session, key, FenceState.WAITING, relayed=False):
        raise IdTaken(f"{key.consumer} has already used the job ID {key.job_id!r}. Nothing was done.")
    store.fence.forget(session, letter.key)


def discard(
    database: Database,
    store: Store,
    service: str,
    letter_id: int,
    actor: str,
    events: Events,
    reason: str,
    *,
    seen: int | None = None,
    wait_ms: int = WAIT_MS,
    then: Then | None = None,
    dry_run: bool = False,
    part_of: str | None = None,
) -> Result:
    """Close an open dead letter permanently, or resolve it if its job has already succeeded.

    Arguments and errors are as for `replay`. Raises ReasonMissing for an empty `reason`.
    """
    reason = check_reason(reason)

    def close(locked: Locked) -> Result:
        mark_discarded(store, locked, actor, reason)
        store.dead_letters.audit_action(locked.session, locked.letter, actor, Action.discarded, reason, part_of)
        return Result.discarded

    lock = lock_dead_letter("discard", database, store, service, letter_id, wait_ms)
    if dry_run:
        return _rehearse(lambda _: Result.discarded, lock)
    return _apply(close, lock, database, store, events, actor, reason, seen, then)


def mark_discarded(store: Store, locked: Locked, actor: str, reason: str) -> None:
    """Close a locked dead letter. The caller writes the audit entry."""
    # Restart the retention period. The process that wrote the fence may not have known `remember=`.
    store.fence.set_state(locked.session, locked.letter.key, FenceState.DEAD, store.remember(locked.letter.task))
    store.dead_letters.discard(locked.session, [locked.letter.id], actor=actor, reason=reason)


def check_unchanged(letter: DeadLetter, seen: int | None) -> None:
    """Raise DeadLetterChanged if the dead letter was replayed since its replay count was `seen`."""
    if seen is not None and (letter.replays, letter.status) != (seen, "pending_review"):
        raise DeadLetterChanged(
            f"Dead letter {letter.id} has been replayed by another operator, and failed again. Nothing was done."
        )


def check_reason(reason: str) -> str:
    """Return the stripped reason. Raises ReasonMissing if it is empty."""
    if not reason or not reason.strip():
        raise ReasonMissing("A reason is required for the audit log.")
    return reason.strip()


#: Called after each dead letter with its ID and its result or error.
Progress = Callable[[int, Result | Exception], None]


def replay_many(
    database: Database,
    store: Store,
    service: str,
    letter_ids: Sequence[int],
    actor: str,
    events: Events,
    progress: Progress | None = None,
    reason: str | None = None,
    *,
    seen: Mapping[int, int | None] = {},
    to: Destination | None = None,
    rerun_finished: bool = False,
    no_effect: bool = False,
    out_of_order: bool = False,
    in_batches: bool = False,
    dry_run: bool = False,
) -> dict[str, int]:
    """Replay dead letters, and count those `replayed`, `resolved`, `refused` and `failed`.

    Each has its own transaction, because holding two fences could deadlock with workers. If the database becomes
    unavailable, the rest count as failed. Calling again with the same IDs is safe.
    `seen` is as for `replay`, by ID. Those of one ordering key are replayed in its order, not in that of the IDs.

    With `in_batches`, those that are free and need no individual check share transactions. `progress` is then called
    after the whole batch has committed.
    """
    batches = Batches(
        Action.replayed, database, store, service, actor, events, reason, WAIT_MS_OF_MANY, dry_run, {**seen}
    )

    keys: dict[int, str] = {}
    #: The keys that a dry run has passed so far. It leaves their dead letters pending, so `check_order` cannot tell.
    cleared: set[str] = set()
    overtaken: dict[int, int] = {}

    def arrange() -> list[int]:
        with database.begin("replay_order") as session:
            keys.update(store.get(ReplayOrder).read_keys(session, service, letter_ids))
            if dry_run:
                cleared.update(keys.values())
                overtaken.update(store.get(ReplayOrder).find_overtaken(session, service, list(keys)))
        return sort_within_keys(letter_ids, keys)

    def apply(letter_id: int) -> Result:
        where = (database, store, service, letter_id, actor, events)
        try:
            return replay(
                *where,
                reason,
                seen=batches.seen.get(letter_id),
                wait_ms=WAIT_MS_OF_MANY,
                to=to,
                rerun_finished=rerun_finished,
                no_effect=no_effect,
                out_of_order=out_of_order or (keys.get(letter_id) in cleared and letter_id not in overtaken),
                dry_run=dry_run,
                part_of=batches.name if len(letter_ids) > 1 else None,
            )
        except Refused:
            cleared.discard(keys.get(letter_id))
            raise

    in_batches = in_batches and to in (None, Destination())
    return _each(letter_ids, batches, apply, progress, in_batches=in_batches, arrange=arrange)


def discard_many(
    database: Database,
    store: Store,
    service: str,
    letter_ids: Sequence[int],
    actor: str,
    events: Events,
    reason: str,
    progress: Progress | None = None,
    *,
    seen: Mapping[int, int | None] = {},
    in_batches: bool = False,
    dry_run: bool = False,
) -> dict[str, int]:
    """Discard dead letters like `replay_many`, counting `discarded`. Raises ReasonMissing before it starts."""
    reason = check_reason(reason)
    batches = Batches(
        Action.discarded, database, store, service, actor, events, reason, WAIT_MS_OF_MANY, dry_run, {**seen}
    )

    def apply(letter_id: int) -> Result:
        where = (database, store, service, letter_id, actor, events)
        part_of = batches.name if len(letter_ids) > 1 else None
        return discard(
            *where, reason, seen=seen.get(letter_id), wait_ms=WAIT_MS_OF_MANY, dry_run=dry_run, part_of=part_of
        )

    return _each(letter_ids, batches, apply, progress, in_batches=in_batches)


def _each(
    letter_ids: Sequence[int],
    batches: Batches,
    apply: Callable[[int], Result],
    progress: Progress | None,
    *,
    in_batches: bool,
    arrange: Callable[[], list[int]] | None = None,
) -> dict[str, int]:
    wanted = Result(batches.action)
    counts = {str(wanted): 0, str(Result.resolved): 0, "refused": 0, "failed": 0}
    outage: DatabaseUnavailable | None = None
    distinct = list(dict.fromkeys(letter_ids))
    try:
        if len(distinct) > 1 and arrange is not None:
            distinct = _with_retries(arrange)
        if len(letter_ids) > 1 and not batches.dry_run:
            _with_retries(partial(batches.audit_start, len(letter_ids)))
    except DatabaseUnavailable as error:
        outage = error
    is_batched = False
    for position, letter_id in enumerate(distinct):
        if in_batches and outage is None and position % BATCH_SIZE == 0:
            is_batched = batches.attempt(distinct[position : position + BATCH_SIZE])
        result: Result | Exception
        try:
            if outage is not None:
                raise outage
            result = wanted if is_batched else _with_retries(partial(apply, letter_id))
            counts[str(result)] += 1
        except Refused as error:
            result = error
            counts["refused"] += 1
        except Exception as error:
            result = error
            counts["failed"] += 1
            if outage is None:
                log.warning("dead letter %d: %s: %s", letter_id, type(error).__name__, error)
            outage = error if isinstance(error, DatabaseUnavailable) else outage
        if progress is not None:
            progress(letter_id, result)
    return counts


def _with_retries[Done](apply: Callable[[], Done]) -> Done:
    """Retry a call that fails on a stale connection or during a short database restart."""
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(DatabaseUnavailable),
        wait=tenacity.wait_exponential(multiplier=0.2),
        stop=tenacity.stop_after_attempt(4),
        reraise=True,
    )
    return retrying(apply)


@dataclass(frozen=True, slots=True)
class Locked:
    """An open dead letter and its fence, locked until `session` ends. `done` means that the job has succeeded."""

    session: Session
    letter: DeadLetter
    done: bool
    #: The locked inbox row of an earlier replay that is to move to another queue.
    row: InboxRow | None = None


@contextmanager
def lock_dead_letter(
    name: str,
    database: Database,
    store: Store,
    service: str,
    letter_id: int,
    wait_ms: int,
    to: Destination | None = None,
) -> Iterator[Locked]:
    """Lock fence, inbox row and dead letter, in that order, and commit when the block ends.

    Raises NoSuchDeadLetter, DeadLetterClosed, AlreadyReplayed (the job is in the inbox, and `to` cannot move it),
    JobBusy (a lock took longer than `wait_ms`) or DatabaseUnavailable.
    """
    try:
        with database.begin(name) as session:
            store.fence.set_lock_timeout(session, wait_ms)
            key = store.dead_letters.get_key(session, service, letter_id)
            if key is None:
                raise no_such_dead_letter(service, letter_id)
            state = lock_fence(session, store, key, wait_ms)
            # A waiting job without a row in the inbox would never run: it is replayed like a dead one.
            row = store.inbox.find(session, key) if state is FenceState.WAITING else None
            in_inbox = state is FenceState.CLAIMED or row is not None
            moving = store.inbox.lock(session, key, row.generation) if row and to and _can_move(row, to) else None
            if not in_inbox:
                _clear_inbox(session, store, service, letter_id, key)
            letter = store.dead_letters.get(session, service, letter_id, lock=True)
            if letter is None:
                raise NoSuchDeadLetter(f"Dead letter {letter_id} has just been pruned.")
            if letter.resolved_at is not None:
                how = "discarded" if letter.status == "discarded" else "its job succeeded, or its task was resent"
                if is_withdrawn(letter.error_type, letter.lineage):
                    how = "withdrawn, because its task was not lost after all"
                raise DeadLetterClosed(
                    f"Dead letter {letter_id} was closed at {letter.resolved_at:%Y-%m-%d %H:%M %Z} ({how})."
                )
            if in_inbox and moving is None:
                raise _already_replayed(letter_id)
            yield Locked(session, letter, state is FenceState.DONE, moving)
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        raise JobBusy(
            f"The job of dead letter {letter_id} is running: its rows were locked for {wait_ms / 1000:g} s. Try again "
            "later."
        ) from error


def _can_move(row: InboxRow, to: Destination) -> bool:
    """Return whether `to` names another queue for the same job. No fence would stop a plain task's first message."""
    return to.queue not in (None, "", row.message.queue) and to.task in (None, row.task) and not is_outside(row)


def _already_replayed(letter_id: int) -> AlreadyReplayed:
    return AlreadyReplayed(
        f"Dead letter {letter_id} is already being replayed. It will be resolved, "
        "or return to pending_review if the job fails again."
    )


def no_such_dead_letter(service: str, letter_id: int) -> NoSuchDeadLetter:
    """Build the error for an unknown dead letter ID."""
    return NoSuchDeadLetter(
        f"Service {service!r} has no dead letter {letter_id}. To list them: celery -A yourapp harness dead-letters "
        "list --status all"
    )


def _clear_inbox(session: Session, store: Store, service: str, letter_id: int, key: Key) -> None:
    """Remove a stale delivery's inbox row. One with different arguments becomes its own dead letter."""
    letter = store.dead_letters.get(session, service, letter_id)
    if letter is None or not evict_conflicting_row(session, store, letter.arrival):
        store.inbox.remove(session, key)


def wake_key(database: Database, store: Store, letter: DeadLetter) -> None:
    """After the commit, make the jobs that the dead letter blocked due. Never raises."""
    if letter.ordering_key is not None and letter.sequence is not None:
        store.wake.next_in_key(database, letter.service, letter.ordering_key)
