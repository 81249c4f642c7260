"""Write and withdraw the dead letters of tracked tasks.

Lock order: the row in `tracked_runs`, then fence, inbox, dead letter and audit log as everywhere else. The fence only
serialises these writes with replay and discard. It never keeps a tracked task from running.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum

from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from harness.brokers.messages import BrokerMessage, build_delivery
from harness.delivery.protocol import WAIT_MS, lock_fence
from harness.failures.failure import Failure, Kind, Reason
from harness.failures.failure_records import FailureRecord
from harness.failures.reasons import FAILED_CHORD, IS_EXPECTED, VANISHED, tracked_consumer
from harness.features.tracking.queries import Run, TrackedTasks
from harness.features.tracking.swallowed import Swallowed
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead, JobDead, JobEvent
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import DeadLetter, is_withdrawn
from harness.store.fence import FenceState, Key
from harness.store.store import Store

#: Error type of a run that its worker has stopped, without reporting a failure to Celery.
CANCELLED = "Cancelled"
_REASONS = {Kind.crashed: Reason.crashed, Kind.timed_out: Reason.timed_out}


class Withdrawal(StrEnum):
    """Why a run is no longer presumed lost, as the audit log puts it."""

    running = "The worker is still running the task."
    finished = "The worker finished the task."
    redelivered = "The broker redelivered the message."


@dataclass(frozen=True, slots=True)
class Expected(Failure):
    """A failure that is part of the task's normal work, such as an error that it lists in `throws`."""


@dataclass(frozen=True, slots=True)
class Stated(Expected):
    """The task has set its state to `FAILURE` and raised `Ignore`, so Celery calls no errback and fails no chord."""


def record_failure(
    session: Session, store: Store, run: Run, failure: Failure, *, close_expected: bool = False
) -> JobEvent | None:
    """Write the dead letter of a run. Return the event to report after the commit, or None if it was recorded before.

    A failed replay reopens the dead letter that it came from.
    """
    key, fallback = _keys(run)
    existing = _lock(session, store, key)
    if existing is not None and not _belongs_to(existing, run) and existing.id != run.letter_id:
        key = fallback
        existing = _lock(session, store, fallback)
    if existing is None:
        if run.letter_id is not None:
            store.get(TrackedTasks).reopen(session, run.letter_id, key.consumer, key.job_id)
    elif _belongs_to(existing, run) and (failure.error_type == VANISHED or not _is_presumed_lost(existing)):
        return None
    elif _belongs_to(existing, run):
        _remove_from_history(session, store, existing)
        store.get(TrackedTasks).expect_new_failure(session, existing.id)
    store.fence.set_state(session, key, FenceState.DEAD)
    # A replay can fail before the relay has deleted the row that it published.
    store.inbox.remove(session, key)

    arrival = build_delivery(BrokerMessage(run.message, redelivered=False), run.service, key.consumer).arrival
    arrival = replace(arrival, task=run.task, job_id=key.job_id)
    reason = _REASONS.get(failure.kind, Reason.exhausted)
    if isinstance(failure, Swallowed):
        reason = Reason.swallowed
        store.get(TrackedTasks).replace_message(session, arrival)  # an earlier failure's message has callbacks
    entry: FailureRecord = {
        **failure.to_dict(),
        "at": datetime.now(UTC).isoformat(),
        "attempt": run.attempt,
        "worker": run.worker,
        "run": run.id,
    }
    if run.fails_chord and not isinstance(failure, Swallowed | Stated) and failure.error_type != CANCELLED:
        entry[FAILED_CHORD] = True
    is_expected = isinstance(failure, Expected)
    if is_expected:
        entry[IS_EXPECTED] = True
    letter_id = store.dead_letters.record(session, arrival, reason, [entry])
    if is_expected and close_expected:
        _discard(session, store, key, run.worker)
    event = build_event(arrival, Dead(reason, run.attempt, failure, letter_id))
    return replace(event, is_expected=is_expected) if isinstance(event, JobDead) else event


def _discard(session: Session, store: Store, key: Key, worker: str) -> None:
    reason = "The task expects this error."
    if (dead_letter := store.dead_letters.get_open(session, key)) is not None:
        store.dead_letters.discard(session, [dead_letter.id], actor=worker, reason=reason)
        store.dead_letters.audit_action(session, dead_letter, worker, Action.discarded, reason)
        store.fence.forget(session, key)


def withdraw(session: Session, store: Store, run: Run, why: Withdrawal) -> bool:
    """Close the dead letter of a run that was presumed lost, and return whether one still awaited review."""
    has_withdrawn = False
    for key in _keys(run):
        if store.dead_letters.get_open(session, key) is None:
            continue
        existing = _lock(session, store, key)
        if existing is None or not _is_presumed_lost(existing):
            continue
        same_message = (existing.attempts, existing.message.body) == (run.attempt, run.message.body)
        # If a replay of this run was lost as well, the dead letter now stands for that replay.
        if _is_latest(existing, run) or (why is Withdrawal.redelivered and same_message):
            store.dead_letters.resolve(session, key, run.worker, why.value)
            store.fence.forget(session, key)
            _remove_from_history(session, store, existing)
            has_withdrawn = True
    return has_withdrawn


def find_dead_letters(session: Session, store: Store, run: Run) -> list[DeadLetter]:
    """Return the dead letters that name a run, open or closed, newest first."""
    filters = [Filter(job_id=key.job_id, consumer=key.consumer) for key in _keys(run)]
    found = [each for which in filters for each in store.dead_letters.find(session, run.service, which, limit=20)]
    return sorted((each for each in found if _belongs_to(each, run)), key=lambda each: -each.id)


def confirm_completion(session: Session, store: Store, run: Run) -> None:
    """Record that a run has succeeded although it was presumed lost, unless a replay has taken its place."""
    for letter in find_dead_letters(session, store, run)[:1]:
        is_closed = letter.status == "discarded" or is_withdrawn(letter.error_type, letter.lineage)
        if is_closed and _is_latest(letter, run):
            store.dead_letters.note_completion(session, letter.id)
            _remove_from_history(session, store, letter)


def _remove_from_history(session: Session, store: Store, presumed_lost: DeadLetter) -> None:
    """Delete the failed run that was recorded with a dead letter. A locked history must not hold up its correction."""
    run_id = presumed_lost.failures[-1].get("run", "")
    with suppress(OperationalError), session.begin_nested():
        store.get(TrackedTasks).remove_batch(session, presumed_lost.service, run_id, presumed_lost.created_at)


def confirm_replay(session: Session, store: Store, run: Run) -> None:
    """Record that a replayed task has succeeded. Its dead letter was closed as soon as it was published."""
    if run.letter_id is not None:
        store.dead_letters.confirm(session, run.letter_id, _keys(run)[0])


def _keys(run: Run) -> tuple[Key, Key]:
    """Return the run's key, and the key to use if another run with the same task ID has an open dead letter."""
    consumer = tracked_consumer(run.service, run.task)
    return Key(run.job_id, consumer), Key(f"{run.job_id[:200]}~{run.id}", consumer)


def _lock(session: Session, store: Store, key: Key) -> DeadLetter | None:
    store.fence.set_lock_timeout(session, WAIT_MS)
    lock_fence(session, store, key, WAIT_MS)
    return store.dead_letters.get_open(session, key)


def _belongs_to(dead_letter: DeadLetter, run: Run) -> bool:
    return any(failure.get("run") == run.id for failure in dead_letter.failures)


def _is_latest(dead_letter: DeadLetter, run: Run) -> bool:
    return dead_letter.failures[-1].get("run") == run.id


def _is_presumed_lost(dead_letter: DeadLetter) -> bool:
    return dead_letter.error_type == VANISHED and dead_letter.status == "pending_review"
