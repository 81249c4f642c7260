"""Record conflicts: messages that reuse a job ID with different arguments.

The first job keeps the ID's fence, inbox row and dead letter. The second becomes a dead letter under a derived ID: the
job ID, `#` and a prefix of its digest. The same conflict is therefore recorded only once.
"""

from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, NamedTuple

from sqlalchemy.orm import Session

from harness.arguments.digest import conflict_id, json_digest
from harness.arguments.message import Message, jsonable
from harness.delivery.context import Conflict, Context
from harness.failures.failure import Failure, Kind, Reason
from harness.outcomes.outcome import Dead, Stale
from harness.store.dead_letters import DeadLetter
from harness.store.fence import FenceRow, FenceState, Key
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store


class _Report(NamedTuple):
    """Optional details of a conflict: the digest of its named arguments, the worker and the decoded arguments."""

    named: bytes | None = None
    worker: str = ""
    payload: Any = None


def find_conflict(context: Context, session: Session, fence: FenceRow) -> Conflict | None:
    """Return the conflict if the delivery's arguments are known to differ from those of the fence's job."""
    store = context.store
    arrival = context.delivery.arrival
    key = context.delivery.key
    mine = _get_digest(arrival)
    known = fence.digest
    if store.forms.drops_conflicts(arrival.task):
        return None
    if mine is None:
        return _compare_with_dead_letter(context, session) if fence.state is FenceState.DEAD else None
    if not known:  # the fence was written by a process that could not read the message
        dead = fence.state is FenceState.DEAD
        kept = store.dead_letters.get_open(session, key) if dead else store.inbox.find(session, key)
        known = None if kept is None else _get_digest(kept)
    if known is None or known == mine or store.forms.is_same(arrival.task, arrival.message, known):
        return None
    return Conflict(known, mine, has_run=fence.state is FenceState.DONE)


def _compare_with_dead_letter(context: Context, session: Session) -> Conflict | None:
    """Return the conflict if a message that cannot be read has another body than its ID's dead letter keeps."""
    delivery = context.delivery
    kept = None if delivery.relayed else context.store.dead_letters.get_open(session, delivery.key)
    if kept is None or kept.message.body == delivery.arrival.message.body:
        return None
    return Conflict(sha256(kept.message.body).digest(), sha256(delivery.arrival.message.body).digest())


def record_conflict(context: Context, conflict: Conflict, named: bytes | None = None) -> Dead | Stale:
    """Write the dead letter of a conflicting delivery and delete its inbox row, if it has one."""
    store = context.store
    delivery = context.delivery
    with context.begin("conflict") as session:
        store.fence.set_lock_timeout(session, context.timeouts.fence_wait_ms)
        store.fence.get(session, delivery.key, lock=True)  # so that the row's owner cannot change
        report = _Report(named, delivery.worker, jsonable(context.read_payload()))
        dead = _write(session, store, delivery.arrival, conflict, report)
        row = store.inbox.find(session, delivery.key)
        if row and row.generation == delivery.generation and not has_different_arguments(store, row, delivery.arrival):
            _remove_row(session, store, row, dead, delivery.worker)
    return dead or Stale(conflict=True)


def evict_conflicting_row(session: Session, store: Store, arrival: Arrival) -> bool:
    """Turn an inbox row with the job's ID but other arguments into a dead letter. Return whether there was one.

    The transaction must hold the job's fence.
    """
    row = store.inbox.find(session, Key(arrival.job_id, arrival.consumer))
    if row is None or not has_different_arguments(store, row, arrival):
        return False
    reject_row(session, store, row, arrival, "harness")
    return True


def reject_row(session: Session, store: Store, row: InboxRow, winner: Arrival, actor: str) -> None:
    """Replace `row` with a dead letter, because its ID belongs to `winner`."""
    conflict = Conflict(_get_digest(winner) or b"", _get_digest(row) or b"")
    loser = replace(row.arrival, consumer=winner.consumer)
    _remove_row(session, store, row, _write(session, store, loser, conflict, _Report()), actor)


def _write(session: Session, store: Store, arrival: Arrival, conflict: Conflict, report: _Report) -> Dead | None:
    """Write the fence, dead letter and audit row of a conflict. Return None if it is already recorded."""
    digest = report.named or store.forms.digest_of(arrival.task, arrival.message) or conflict.mine
    job_id = conflict_id(arrival.job_id, digest)
    failure = conflict_failure(arrival.job_id, conflict.known, conflict.mine, has_run=conflict.has_run)
    statement = store.conflicts.write(
        arrival, job_id, failure, utc_now(), digest=conflict.mine, actor=report.worker, payload=report.payload
    )
    letter_id = session.execute(statement.sql, statement.values).scalar()
    return None if letter_id is None else Dead(Reason.conflict, 0, failure, letter_id, job_id)


def _remove_row(session: Session, store: Store, row: InboxRow, dead: Dead | None, actor: str) -> None:
    store.inbox.remove_delivered(session, row.key, row.generation)
    if row.letter_id is not None:  # a replay: the new dead letter replaces the replayed one
        store.dead_letters.supersede(session, row.letter_id, dead.dead_letter_id if dead else None, actor)


def conflict_failure(job_id: str, known: bytes, mine: bytes, *, has_run: bool = False) -> Failure:
    """Return the failure of a message whose ID was first used with the digest `known`."""
    first = "has already run" if has_run else "is unaffected, and may have run"
    text = (
        f"Job ID {job_id} was already used with different arguments (sha256 {known.hex()[:16]}…, now "
        f"{mine.hex()[:16]}…). This message was not run. The first job {first}. If this is the same job, resent "
        "after its model's fields or defaults changed, discard it. Only a different job needs a new ID. "
        'If the ID alone should decide, give the job on_conflict="drop".'
    )
    return Failure(Kind.conflict, "Conflict", text, fingerprint="conflict")


def has_different_arguments(store: Store, row: InboxRow, arrival: Arrival) -> bool:
    """Return whether the row certainly has different arguments than `arrival`."""
    if _get_body(row.message) == _get_body(arrival.message):
        return False
    theirs = _get_digest(row)
    mine = _get_digest(arrival)
    if theirs is None or mine in (None, theirs):
        return False
    return not store.forms.is_same(arrival.task, arrival.message, theirs)


def _get_digest(job: InboxRow | Arrival | DeadLetter) -> bytes | None:
    return job.digest or json_digest(job.message)


def _get_body(message: Message) -> tuple[bytes, str | None, str | None]:
    return message.body, message.content_type, message.content_encoding


def utc_now() -> str:
    """Return the current time in the format of a dead letter's failures."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")
