"""What the fence and the inbox row say of a delivery: may it decide, is it a duplicate, stale, or another content?

`take_fence` is the fence: every outcome begins with it. `settle` is for a delivery that does not get it.
Then come two special cases: one id with two contents, and a renamed task.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy.orm import Session

from harness.core.digest import conflict_id, digest_of_json, same_content
from harness.core.errors import HarnessError
from harness.core.failure import Failure, Kind, Reason
from harness.core.message import Message, jsonable
from harness.core.outcome import Dead, Deferred, Duplicate, Stale
from harness.core.validation import Signature
from harness.db.database import Database, seconds_until
from harness.delivery.types import Delivery, Limits, claim_number, row_arrival
from harness.store.dead_letters import DeadLetter
from harness.store.fence import FenceRow, FenceState, Key
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store


class NotRelayed(HarnessError):
    """The delivery has the relay's marks, but there is no trace of its job: the marks are not the relay's."""


class Abandoned(HarnessError):
    """The delivery has found a claim that nobody will complete. `generation` is the claim's number."""

    def __init__(self, generation: int) -> None:
        super().__init__(str(generation))
        self.generation = generation


class Conflicting(HarnessError):
    """The delivery's content is not that of the job with its id. Nothing is written.

    `known`: the digest of the job's content. `mine`: that of the delivery's. `named`: the delivery's `named_digest`, if
    it could be made.
    """

    def __init__(self, known: bytes, mine: bytes, named: bytes | None = None) -> None:
        super().__init__("one id, two contents")
        self.known, self.mine, self.named = known, mine, named


def take_fence(session: Session, store: Store, delivery: Delivery, state: FenceState, limits: Limits) -> bool:
    """Take the fence of the delivery's job for `state`. True if this transaction has it until it ends.

    Waits while another delivery has it uncommitted; after `fence_wait` seconds that is a lock time-out (DBAPIError).
    """
    return store.fence.take(
        session,
        delivery.key,
        state,
        relayed=delivery.relayed,
        digest=delivery.arrival.digest,
        wait_ms=limits.fence_wait_ms,
        remember=limits.remember,
    )


# -- a delivery that may not decide ------------------------------------------------------------------------------------


def settle_alone(
    database: Database, store: Store, delivery: Delivery, limits: Limits, *, decided: bool = False
) -> Duplicate | Stale:
    """`settle` in a transaction of its own. Raises DatabaseUnavailable."""
    with database.begin("duplicate", delivery.key.job_id) as session:
        store.fence.bound_waits(session, limits.fence_wait_ms)
        return settle(session, store, delivery, decided=decided)


def settle(session: Session, store: Store, delivery: Delivery, *, decided: bool = False) -> Duplicate | Stale:
    """Say whether the delivery is a duplicate or stale, and close what is still open for a job that is done.

    That is its dead letter and its inbox row, unless the row still stands for the job's next steps.

    Raises NotRelayed, since dropping the delivery as stale would lose a job that nobody else knows of; Abandoned for a
    claim that nobody will complete; Conflicting for another content, unless it is `decided` that the content is the
    job's.
    """
    fence = store.fence.look(session, delivery.key, lock=True)
    if fence is None:
        if delivery.relayed and store.inbox.find(session, delivery.key) is None:
            raise NotRelayed(delivery.key.job_id)
        return Stale()
    if not decided:
        check_content(session, store, delivery, fence)
    if fence.state is FenceState.DONE:
        if not delivery.has_next_steps:
            _remove_row(session, store, delivery)
        store.dead_letters.resolve(session, delivery.key, delivery.worker)
        return Duplicate(fence.result, fence.at)
    if fence.state is FenceState.DEAD and delivery.generation is not None:
        # A delivery that found the fence busy put the row there before the job died. Nobody else would remove it.
        _remove_row(session, store, delivery, delivery.generation)
    if fence.state is FenceState.CLAIMED:
        _refuse_abandoned(session, store, delivery)
    return Stale(dead=fence.state is FenceState.DEAD)


def _remove_row(session: Session, store: Store, delivery: Delivery, generation: int | None = None) -> None:
    """Remove the job's row, or only that of `generation`. One with another content stays, and the relay sends it."""
    if not delivery.relayed and delivery.arrival.digest is not None:
        store.inbox.remove(session, delivery.key, digest=delivery.arrival.digest)
        return
    row = store.inbox.find(session, delivery.key)
    if row is not None and generation in (None, row.generation) and not is_other_content(store, row, delivery.arrival):
        store.inbox.claim(session, delivery.key, row.generation)


def _refuse_abandoned(session: Session, store: Store, delivery: Delivery) -> None:
    """Raise Abandoned if the claim's time is over, or if the claim is this delivery's own.

    The relay sends a claimed row only when its time is over. The worker's parent sends the claim of a child that died.
    """
    row = store.inbox.find(session, delivery.key)
    if row is None:
        return
    over = row.generation == delivery.generation and seconds_until(session, row.available_at) <= 0
    if over or (delivery.claim is not None and claim_number(delivery.claim) == row.generation):
        raise Abandoned(row.generation)


# -- one id, two contents ----------------------------------------------------------------------------------------------
# The first job is not touched: it keeps the id's fence, inbox row and dead letter. The other content becomes a dead
# letter under an id of its own: the job's, `#` and the beginning of the content's digest. So the same conflict again is
# a duplicate of that.


class ConflictLetter(NamedTuple):
    """The dead letter of another content, under its own `job_id`. `letter_id` is None if it was there already."""

    job_id: str
    letter_id: int | None
    failure: Failure


def check_content(session: Session, store: Store, delivery: Delivery, fence: FenceRow) -> None:
    """Raise Conflicting if the delivery is known to have another content than the fence's job."""
    mine = content_of(delivery.arrival)
    if mine is None:
        return
    known = fence.digest
    if not known:  # the fence was written by a process that could not read the message
        dead = fence.state is FenceState.DEAD
        kept = store.dead_letters.open_of(session, delivery.key) if dead else store.inbox.find(session, delivery.key)
        known = None if kept is None else content_of(kept)
    if known is not None and known != mine and not says_the_same(store, delivery.arrival, known):
        raise Conflicting(known, mine)


def as_known(
    delivery: Delivery, found: Conflicting, signature: Signature, args: Sequence[Any], kwargs: Any
) -> Delivery | None:
    """The delivery under the job's own digest, if it says the same in another form; else None."""
    if not isinstance(kwargs, Mapping) or not same_content(found.known, signature, args, kwargs):
        return None
    return replace(delivery, arrival=replace(delivery.arrival, digest=found.known))


def record_conflict(
    database: Database, store: Store, delivery: Delivery, found: Conflicting, limits: Limits, payload: Any = None
) -> Dead | Stale:
    """Write the dead letter of a delivery that conflicts. Its inbox row, if it has one, goes."""
    with database.begin("conflict", delivery.key.job_id) as session:
        store.fence.bound_waits(session, limits.fence_wait_ms)
        store.fence.look(session, delivery.key, lock=True)  # held, so that the row's owner can't change
        letter = write_conflict(
            session,
            store,
            delivery.arrival,
            found.known,
            found.mine,
            named=found.named,
            worker=delivery.worker,
            payload=jsonable(payload),
        )
        row = store.inbox.find(session, delivery.key)
        if (
            row is not None
            and row.generation == delivery.generation
            and not is_other_content(store, row, delivery.arrival)
        ):
            _remove_conflicting_row(session, store, row, letter, delivery.worker)
    if letter.letter_id is None:
        return Stale(conflict=True)  # the same conflict again
    return Dead(Reason.conflict, 0, letter.failure, letter.letter_id, letter.job_id)


def evict_other_content(session: Session, store: Store, arrival: Arrival) -> bool:
    """Make room in the inbox for a job whose fence this transaction holds. True if a row was in the way.

    A row with another content becomes a dead letter. Nobody works on it, or its fence would be held.
    """
    row = store.inbox.find(session, Key(arrival.job_id, arrival.consumer))
    if row is None or not is_other_content(store, row, arrival):
        return False
    letter = write_conflict(session, store, row.arrival, content_of(arrival) or b"", content_of(row) or b"")
    _remove_conflicting_row(session, store, row, letter, "harness")
    return True


def write_conflict(
    session: Session,
    store: Store,
    arrival: Arrival,
    known: bytes,
    mine: bytes,
    *,
    named: bytes | None = None,
    worker: str = "",
    payload: Any = None,
) -> ConflictLetter:
    """Write fence, dead letter and audit row of the content `mine`, whose id stands for the content `known`.

    `named`: its `named_digest`, if the caller has it. `payload`: a view for people, of JSON's own types.
    """
    job_id = conflict_id(arrival.job_id, named or store.forms.digest_of(arrival.task, arrival.message) or mine)
    failure = conflict_failure(arrival.job_id, known, mine)
    statement = store.conflicts.write(arrival, job_id, failure, utc_now(), digest=mine, actor=worker, payload=payload)
    return ConflictLetter(job_id, session.execute(statement.sql, statement.values).scalar(), failure)


def _remove_conflicting_row(session: Session, store: Store, row: InboxRow, letter: ConflictLetter, actor: str) -> None:
    """Remove a row whose content has its dead letter now. If the row was a replay, that closes the replayed one."""
    store.inbox.claim(session, row.key, row.generation)
    if row.letter_id is not None:
        store.dead_letters.supersede(session, row.letter_id, letter.letter_id, actor)


def conflict_failure(job_id: str, known: bytes, mine: bytes) -> Failure:
    """Why the content `mine` is a dead letter: `job_id` stands for the content `known`."""
    text = (
        f"the id {job_id} stands for another content: sha256 {known.hex()[:16]}… of its arguments came first, these "
        f"have {mine.hex()[:16]}…. The first job is not touched; this one has not run"
    )
    return Failure(Kind.conflict, "Conflict", text, fingerprint="conflict")


def is_other_content(store: Store, row: InboxRow, arrival: Arrival) -> bool:
    """Is it certain that the row has another content than `arrival`?"""
    if _bytes(row.message) == _bytes(arrival.message):
        return False
    theirs, mine = content_of(row), content_of(arrival)
    return theirs is not None and mine is not None and theirs != mine and not says_the_same(store, arrival, theirs)


def says_the_same(store: Store, arrival: Arrival, known: bytes) -> bool:
    """Does it say the content with the digest `known` in another form: by position, or with a default written out?"""
    return store.forms.is_same(arrival.task, arrival.message, known)


def content_of(known: InboxRow | Arrival | DeadLetter) -> bytes | None:
    """The digest of a job's arguments, None if it can't be told."""
    return known.digest or digest_of_json(known.message)


def _bytes(message: Message) -> tuple[bytes, str | None, str | None]:
    return message.body, message.content_type, message.content_encoding


def utc_now() -> str:
    """The time as the failures of a dead letter have it."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


# -- a job whose task has another consumer name ------------------------------------------------------------------------


def rekey(
    database: Database, store: Store, delivery: Delivery, consumer: str, limits: Limits
) -> Deferred | Duplicate | Stale:
    """Move the job's row and dead letter to `consumer`, whose fence knows its duplicates. The relay sends it again.

    A worker put it into the inbox that did not know its task, and so not the task's own consumer name.
    """
    with database.begin("rename", delivery.key.job_id) as session:
        store.fence.bound_waits(session, limits.fence_wait_ms)
        fence = store.fence.look(session, delivery.key, lock=True)
        if fence is not None and fence.state in (FenceState.DONE, FenceState.DEAD):
            return settle(session, store, delivery)  # a row that stands for next steps only, or is left over
        row = store.inbox.claim(session, delivery.key, delivery.generation or 0)
        if row is None:
            return settle(session, store, delivery)
        if fence is not None and fence.state is FenceState.CLAIMED:
            raise Abandoned(row.generation)  # it was claimed under the old name, and would run a second time
        if fence is not None:
            store.fence.forget(session, delivery.key)
        _move(session, store, replace(row_arrival(delivery, row), consumer=consumer), row, delivery.worker)
    return Deferred(0, 0.0, Failure(Kind.retry_later, "Rekeyed", f"goes on as {consumer}"), False)


def _move(session: Session, store: Store, arrival: Arrival, row: InboxRow, actor: str) -> None:
    """Put what was `row` into the inbox as `arrival`. If the id stands for another content there, a dead letter."""
    key = Key(arrival.job_id, arrival.consumer)
    there = store.inbox.find(session, key)
    if there is not None and is_other_content(store, there, arrival):
        letter = write_conflict(session, store, arrival, content_of(there) or b"", content_of(arrival) or b"")
        if row.letter_id is not None:
            store.dead_letters.supersede(session, row.letter_id, letter.letter_id, actor)
        return
    if row.letter_id is not None:
        store.dead_letters.rekey(session, row.letter_id, arrival.consumer, actor)
    added = store.inbox.add(session, arrival, attempts=row.attempts, failures=row.failures, letter_id=row.letter_id)
    if not added and row.letter_id is not None:
        store.inbox.name_letter(session, key, row.letter_id)
