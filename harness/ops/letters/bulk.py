"""Replay or discard dead letters in bulk: an operator confirms, and the watch process does the work.

`confirm` freezes the selection in the database, and `drive` processes it in slices. Progress is stored in rows, so an
operation survives a crash. Jobs that fail after the confirmation are not included.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.errors import Refused
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.maintenance.batches import discard_all, find_overtaking, requeue_all
from harness.maintenance.replay import WAIT_MS_OF_MANY, Overtakes, Result, check_reason, discard, replay
from harness.ops.letters.bulk_queries import FLAGS, ActState, BulkQueries, BulkRequest, Leased, ReplayCounts
from harness.outcomes.outcome import Discarded, Events, Replayed
from harness.store.audit import PART_OF, Action
from harness.store.dead_letters import Destination
from harness.store.store import Store

log = logging.getLogger("harness")
#: Maximum number of dead letters in one operation.
MAX_BULK = 100_000
#: Seconds of work per call of `drive`. The watch process's other tasks wait meanwhile.
SLICE = 2.0
#: Dead letters per transaction.
BATCH = 500


class FewerLeft(Refused):
    """Fewer dead letters are pending than the operator has seen."""


class Ended(Refused):
    """The operation has ended, or another process has handled this dead letter."""


def check_size(count: int) -> None:
    """Raise Refused if one operation may not change this many dead letters."""
    if count > MAX_BULK:
        raise Refused(
            f"One operation can change at most {MAX_BULK:,} dead letters, got {count:,}. Nothing was done. Narrow the "
            "filter, or take the oldest with --limit in the CLI or `limit` in the API."
        )


def confirm(
    database: Database,
    store: Store,
    service: str,
    actor: str,
    wanted: BulkRequest,
    letters: Sequence[tuple[int, int]],
    *,
    seen: int,
    then: Callable[[Session, int], None] | None = None,
) -> int:
    """Start an operation on these (ID, replay count) pairs and return its ID.

    `seen` is the number that the operator confirmed. `then` adds writes to the transaction. Raises FewerLeft,
    ReasonMissing, Refused or DatabaseUnavailable, in which case nothing is changed.
    """
    check_size(seen)
    if wanted.action == "discard":
        check_reason(wanted.reason or "")
    if len(letters) < seen or not letters:
        raise FewerLeft(f"Expected {seen} pending dead letters, found {len(letters)}. Nothing was done.")
    if len(letters) > seen:
        raise Refused(
            f"More than the {seen} expected dead letters match. Nothing was done. Narrow the filter, or specify `ids`, "
            "`newest` or `limit`."
        )
    with database.begin("bulk") as session:
        act_id = store.get(BulkQueries).create(session, service, actor, wanted, letters)
        about = {"act": act_id, "action": wanted.action, "dead_letters": len(letters), PART_OF: _name(act_id)}
        about |= {name: True for name in FLAGS if getattr(wanted, name)}
        store.audit.write(
            session, service=service, actor=actor, action=Action.bulk, reason=wanted.reason, details=about
        )
        if then is not None:
            then(session, act_id)
    return act_id


def _name(act_id: int) -> str:
    """Return the value of `PART_OF` in an operation's audit entries."""
    return f"bulk-{act_id}"


def drive(database: Database, store: Store, service: str, events: Events) -> int:
    """Process unleased operations for about `SLICE` seconds, and return the number of dead letters handled.

    Safe to run concurrently. After DatabaseUnavailable, the next call resumes.
    """
    queries = store.get(BulkQueries)
    with database.begin("bulk") as session:
        operations = queries.lease(session, service)
    running = sum(operation.state == ActState.running for operation in operations)
    done = 0
    for operation in operations:
        with database.begin("bulk") as session:
            counts = queries.record_outcomes(session, service, operation.id)
            if operation.stop_after is not None and counts.failed >= operation.stop_after:
                queries.stop(session, service, operation.id, ActState.stopped)
        handled = 0
        if operation.state == ActState.running:
            allowed = _allowed(operation, counts)
            handled = _process(database, store, service, events, operation, SLICE / running, allowed)
        done += handled
        with database.begin("bulk") as session:
            queries.close(session, operation.id)
            queries.release(session, operation.id, pause=_pause(operation, handled))
    return done


def _credit(operation: Leased, rate: float) -> float:
    """Return how many seconds an operation is behind its rate, capped so that a pause is not followed by a burst."""
    return min(operation.behind, max(0.0, SLICE - 1 / rate))


def _allowed(operation: Leased, counts: ReplayCounts) -> float:
    """Return how many dead letters the rate and the failure limit allow now.

    A job takes minutes to use up its attempts, so none is sent while enough are retrying to reach the limit.

    Only as many are sent as may still fail, plus one for each that has not: the number in flight doubles for as long as
    they succeed. A job that has asked to wait, or whose ordering key is blocked, is not in flight, because it may need
    one that comes after it.
    """
    if operation.stop_after is not None and counts.failed + counts.retrying >= operation.stop_after:
        return 0
    window = math.inf
    if operation.action == "replay" and operation.stop_after is not None:
        window = operation.stop_after - counts.failed + counts.passed - (counts.pending - counts.deferred)
    if operation.rate is None:
        return window
    if operation.behind < 0:
        return 0
    return min(window, 1 + math.floor(_credit(operation, operation.rate) * operation.rate))


def _pause(operation: Leased, handled: int) -> float:
    """Return the seconds until the next dead letter is due. Negative if the operation is behind."""
    return 0.0 if operation.rate is None else handled / operation.rate - _credit(operation, operation.rate)


def _process(
    database: Database, store: Store, service: str, events: Events, operation: Leased, seconds: float, allowed: float
) -> int:
    """Process an operation's next dead letters and return how many were handled."""
    if allowed > 0 and operation.action == "replay":
        with database.begin("bulk") as session:
            operation = replace(operation, **store.get(BulkQueries).read_flags(session, service, operation.id))
    until = time.monotonic() + seconds
    handled = 0
    try:
        while handled < allowed and time.monotonic() < until:
            size = int(min(BATCH, allowed - handled))
            handled += (batched := _process_batch(database, store, service, events, operation, size))
            with database.begin("bulk") as session:
                others = store.get(BulkQueries).next(session, operation.id, size - batched)
            for letter_id, replays in others:
                processed = _process_one(database, store, service, events, operation, letter_id, replays)
                handled += 1
                if time.monotonic() > until:
                    return handled
                if processed != letter_id:  # `others` is out of date
                    break
            if not batched and not others:
                break
    except Ended:
        pass
    return handled


def _process_batch(database: Database, store: Store, service: str, events: Events, operation: Leased, size: int) -> int:
    """Handle the next dead letters that need no individual check in one transaction, and return their number.

    The writes and their order match `replay` and `discard`. The rest go through `_process_one`.
    """
    if operation.current_limits:  # each message has to be rewritten
        return 0
    replays = operation.action == "replay"
    try:
        with database.begin(operation.action) as session:
            store.fence.set_lock_timeout(session, WAIT_MS_OF_MANY)
            letters = store.get(BulkQueries).take(session, operation.id, size)
            if letters is None:
                raise Ended("The bulk operation has ended.")
            if replays and not operation.out_of_order:
                overtaking = find_overtaking(session, store, service, letters)
                letters = [letter for letter in letters if letter.id not in overtaking]
            ids = [letter.id for letter in letters]
            if not ids:
                return 0
            part_of = _name(operation.id)
            if replays:
                requeue_all(session, store, ids, operation.actor, operation.reason, part_of)
            else:
                discard_all(session, store, letters, operation.actor, check_reason(operation.reason or ""), part_of)
            store.get(BulkQueries).note_all(
                session, operation.id, ids, str(Result.replayed if replays else Result.discarded)
            )
    except DBAPIError as error:  # a lock timed out; handling them individually isolates it
        log.info("bulk operation %d: batch failed: %s", operation.id, error.orig)
        return 0
    for key in {letter.ordering_key for letter in letters} - {None}:
        store.wake.next_in_key(database, service, key)
    for letter_id in ids:
        events.emit((Replayed if replays else Discarded)(letter_id, operation.actor, service))
    return len(ids)


def _process_one(
    database: Database, store: Store, service: str, events: Events, operation: Leased, letter_id: int, replays: int
) -> int:
    """Handle a dead letter, or else one of the operation's that precedes it in its ordering key. Return that ID."""

    def note(session: Session, result: Result) -> None:
        if not store.get(BulkQueries).note(session, operation.id, letter_id, str(result)):
            raise Ended("The bulk operation has ended.")

    where = (database, store, service, letter_id, operation.actor, events)
    try:
        if operation.action == "replay":  # confirmed when it started
            to = Destination(current_limits=operation.current_limits)
            replay(
                *where,
                operation.reason,
                seen=replays,
                wait_ms=WAIT_MS_OF_MANY,
                to=to,
                then=note,
                rerun_finished=True,
                no_effect=True,
                out_of_order=operation.out_of_order,
                part_of=_name(operation.id),
            )
        else:
            discard(
                *where,
                operation.reason or "",
                seen=replays,
                wait_ms=WAIT_MS_OF_MANY,
                then=note,
                part_of=_name(operation.id),
            )
    except Ended, DatabaseUnavailable:
        raise
    except Exception as error:  # one failure must not block the rest
        if isinstance(error, Overtakes):
            with database.begin("bulk") as session:
                earlier_replays = store.get(BulkQueries).get_waiting(session, operation.id, error.earlier_id)
            if earlier_replays is not None:
                return _process_one(database, store, service, events, operation, error.earlier_id, earlier_replays)
        if not isinstance(error, Refused):
            log.warning(
                "bulk operation %d: dead letter %d: %s: %s", operation.id, letter_id, type(error).__name__, error
            )
        with database.begin("bulk") as session:
            if not store.get(BulkQueries).note(session, operation.id, letter_id, "refused", str(error)[:1000]):
                raise Ended("The bulk operation has ended.") from error
    return letter_id
