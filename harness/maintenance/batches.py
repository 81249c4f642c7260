"""Replay or discard a long list of dead letters in shared transactions."""

import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.core.errors import Refused
from harness.core.failpoints import failpoint
from harness.core.ids import uuid7
from harness.db.database import Database
from harness.failures.failure import Reason
from harness.failures.reasons import CHECK_BEFORE_REPLAY, UNSTORABLE_KEY
from harness.outcomes.outcome import Discarded, Events, Replayed
from harness.schema.tables import Tables
from harness.store.audit import PART_OF, Action
from harness.store.fence import FenceState
from harness.store.replay_order import ReplayOrder
from harness.store.store import Store

log = logging.getLogger("harness")

#: Dead letters per transaction.
BATCH_SIZE = 100
#: Leaves out the dead letters that `replay` always refuses.
_NEED_A_STATEMENT = ", ".join(f"'{reason}'" for reason in (Reason.swallowed, *CHECK_BEFORE_REPLAY))
CAN_BE_SENT = f"(d.deliveries > 0 OR d.body <> '') AND NOT starts_with(d.error_message, '{UNSTORABLE_KEY}')"


class BatchQueries:
    """Lock and update the fences of many dead letters at once."""

    def __init__(self, tables: Tables) -> None:
        self.letters = tables.dead_letters.fullname
        self.fences = tables.processed_jobs.fullname
        self.inbox = tables.inbox.fullname

    def lock_replayable(self, session: Session, service: str, letter_ids: Sequence[int]) -> Sequence[Row[Any]]:
        """Lock and return those dead letters whose replay needs no individual check, oldest first.

        Locked rows are skipped, because waiting while holding other fences could deadlock with a worker.
        """
        # LATERAL and the scalar subquery keep to index lookups while the statistics predate a burst of failures.
        fences = f"""
            SELECT d.id FROM {self.letters} d, LATERAL (
                SELECT FROM {self.fences} f WHERE f.job_id = d.job_id AND f.consumer = d.consumer AND f.state = 'dead'
                FOR UPDATE SKIP LOCKED
            ) fence WHERE d.id = ANY(:ids) AND d.service = :service"""
        held = [*session.execute(text(fences), {"ids": letter_ids, "service": service}).scalars()]
        # A separate statement, so that its snapshot is taken after the fences are locked.
        ready = f"""
            SELECT d.id, d.job_id, d.task, d.replays,
                   CASE WHEN d.sequence IS NOT NULL THEN d.ordering_key END AS ordering_key
            FROM {self.letters} d
            WHERE d.id = ANY(:held) AND d.status = 'pending_review' AND d.reason NOT IN ({_NEED_A_STATEMENT})
                AND {CAN_BE_SENT}
              AND (SELECT 1 FROM {self.inbox} i WHERE i.consumer = d.consumer AND i.job_id = d.job_id) IS NULL
            ORDER BY d.id FOR UPDATE OF d SKIP LOCKED"""
        return session.execute(text(ready), {"held": held}).all() if held else []

    def set_fences(self, session: Session, letter_ids: Sequence[int], state: FenceState, remember: float = 0.0) -> None:
        """Update the fences that the caller has locked. See `Fence.set_state` for `remember`."""
        query = f"""
            UPDATE {self.fences} f SET state = :state, processed_at = now(),
                remember = coalesce(nullif(CAST(:remember AS float8), 0), f.remember)
            FROM {self.letters} d WHERE d.id = ANY(:ids) AND f.job_id = d.job_id AND f.consumer = d.consumer"""
        session.execute(text(query), {"ids": letter_ids, "state": str(state), "remember": remember})


def find_overtaking(session: Session, store: Store, service: str, letters: Sequence[Row[Any]]) -> set[int]:
    """Return the IDs whose replay would overtake a dead letter outside these rows, which have an `ordering_key`."""
    ordered = [letter.id for letter in letters if letter.ordering_key is not None]
    return set(store.get(ReplayOrder).find_overtaken(session, service, ordered)) if ordered else set()


def requeue_all(
    session: Session, store: Store, letter_ids: Sequence[int], actor: str, reason: str | None, part_of: str
) -> None:
    """Write the replay and audit entry of each dead letter. Their fences must be locked, and they have no inbox row."""
    store.get(BatchQueries).set_fences(session, letter_ids, FenceState.WAITING)
    store.inbox.add_replays(session, letter_ids)
    store.dead_letters.audit_all(session, letter_ids, actor, Action.replayed, reason, part_of)
    store.dead_letters.replayed(session, letter_ids, actor)


def discard_all(
    session: Session, store: Store, letters: Sequence[Row[Any]], actor: str, reason: str, part_of: str
) -> None:
    """Like `requeue_all`, but discard the dead letters. Each row has an `id` and a `task`."""
    by_retention = defaultdict(list)
    for letter in letters:
        by_retention[store.remember(letter.task)].append(letter.id)
    for seconds, group in by_retention.items():
        store.get(BatchQueries).set_fences(session, group, FenceState.DEAD, seconds)
    letter_ids = [letter.id for letter in letters]
    store.dead_letters.audit_all(session, letter_ids, actor, Action.discarded, reason, part_of)
    store.dead_letters.discard(session, letter_ids, actor=actor, reason=reason)


@dataclass(frozen=True)
class Batches:
    """Replays or discards batches for one operator. `wait_ms` is the lock timeout in milliseconds."""

    action: Action
    database: Database
    store: Store
    service: str
    actor: str
    events: Events
    reason: str | None
    wait_ms: int
    dry_run: bool = False
    #: The replay count of each dead letter when it was shown, or else before its batch: a COMMIT that seems to fail
    #: may have replayed it.
    seen: dict[int, int | None] = field(default_factory=dict)
    #: Names this action in its audit entries.
    name: str = field(default_factory=uuid7)

    def audit_start(self, count: int) -> None:
        """Audit the action on `count` dead letters as a whole. Each also gets its own entry."""
        details = {"act": str(self.action), "dead_letters": count, PART_OF: self.name}
        with self.database.begin("bulk") as session:
            self.store.audit.write(
                session, service=self.service, actor=self.actor, action=Action.bulk, reason=self.reason, details=details
            )

    def attempt(self, letter_ids: list[int]) -> bool:
        """Handle all of a full batch, or return False so that the caller handles each by itself.

        Replaying only some of them, or IDs that are not ascending, would change the order of the jobs.
        """
        if len(letter_ids) < BATCH_SIZE:
            return False
        is_replay = self.action is Action.replayed
        try:
            with self.database.begin("replay" if is_replay else "discard") as session:
                self.store.fence.set_lock_timeout(session, self.wait_ms)
                letters = self.store.get(BatchQueries).lock_replayable(session, self.service, letter_ids)
                unchanged = [letter.id for letter in letters if self.seen.get(letter.id) in (None, letter.replays)]
                if unchanged != letter_ids or (
                    is_replay and find_overtaking(session, self.store, self.service, letters)
                ):
                    raise Refused("Some of these dead letters need an individual check.")
                if self.dry_run:
                    return True
                if is_replay:
                    self._replay(session, letters)
                else:
                    discard_all(session, self.store, letters, self.actor, self.reason or "", self.name)
        except Exception as error:  # the single actions retry it, or report it for the dead letter that causes it
            log.debug("Could not handle a batch of dead letters: %s", type(error).__name__)
            return False
        for key in {letter.ordering_key for letter in letters} - {None}:
            self.store.wake.next_in_key(self.database, self.service, key)
        for letter_id in letter_ids:
            self.events.emit((Replayed if is_replay else Discarded)(letter_id, self.actor, self.service))
        return True

    def _replay(self, session: Session, letters: Sequence[Row[Any]]) -> None:
        self.seen.update((letter.id, letter.replays) for letter in letters)
        for letter in letters:
            failpoint("replay_held", letter.job_id)
        requeue_all(session, self.store, [letter.id for letter in letters], self.actor, self.reason, self.name)
        for letter in letters:
            failpoint("replay_written", letter.job_id)
