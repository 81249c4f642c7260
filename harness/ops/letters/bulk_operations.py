"""Start, stop and list bulk operations on behalf of one identity."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from hashlib import sha256

from harness.core.errors import DeadLetterChanged
from harness.failures.reasons import CHECK_BEFORE_REPLAY, get_bulk_exclusions
from harness.maintenance.replay import check_no_effect
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Then, noop
from harness.ops.errors import NotFound, requiring_audit
from harness.ops.letters import bulk
from harness.ops.letters.bulk_queries import ActState, BulkAct, BulkQueries, BulkRequest
from harness.ops.letters.queues import ReplayQueues
from harness.ops.letters.reading import DeadLetterReader
from harness.ops.letters.retry_reading import RetryReader
from harness.ops.records import ErrorGroup
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter


@dataclass(frozen=True, slots=True)
class Preview:
    """What a confirmation says about the dead letters that an action would change.

    Its form sends `fields` back, so that the action applies only to these. Only a replay has the last three.
    """

    ids: list[int]
    fields: dict[str, int | str]
    errors: list[ErrorGroup]
    warning: str
    queues: ReplayQueues
    reasons: set[str]

    @property
    def count(self) -> int:
        return len(self.ids)


def stamp(letters: Iterable[tuple[int, int]]) -> str:
    """Return a checksum of (ID, replay count) pairs, for a confirmation that cannot carry them all."""
    return sha256(repr(sorted(letters)).encode()).hexdigest()[:16]


def check_stamp(letters: Iterable[tuple[int, int]], seen: str | None) -> None:
    """Raise DeadLetterChanged unless these are the dead letters whose `stamp` an operator has confirmed, if any."""
    if seen and stamp(letters) != seen:
        raise DeadLetterChanged("A dead letter has failed again or was closed since it was shown. Look at them again.")


def _limit_selection(action: str, which: Filter) -> Filter:
    """Leave out of a replay what may take effect twice, unless the operator has named it by its ID or reason."""
    return which if which.ids or action != "replay" else replace(which, without=get_bulk_exclusions(which.reason))


class BulkOperations(Collaborator):
    """Manage bulk replays and discards, which the watch process carries out."""

    def preview(self, action: str, which: Filter) -> Preview:
        """Describe the pending dead letters that a `replay` or `discard` would change."""
        reader = DeadLetterReader(self.scope)
        found = reader.select_pending(_limit_selection(action, which), bulk.MAX_BULK)
        ids = [letter_id for letter_id, _ in found]
        replayed = ids if action == "replay" else []
        return Preview(
            ids,
            {"seen": len(ids), "newest": max(ids, default=0), "stamp": stamp(found)},
            reader.distinct_errors(ids) if action else [],
            reader.get_replay_warning(replayed),
            reader.find_queues(replayed),
            reader.list_reasons(replayed),
        )

    @requiring_audit()
    def start(
        self,
        wanted: BulkRequest,
        which: Filter,
        *,
        expect: int,
        limit: int | None = None,
        seen_stamp: str | None = None,
        then: Then = noop,
        rerun_finished: bool = False,
        no_effect: bool = False,
    ) -> int:
        """Queue a bulk operation for the watch process and return its ID.

        Exactly `expect` pending dead letters must match, unless `limit` explicitly asks for the oldest few. A replay
        of swallowed errors needs `rerun_finished`, and one of jobs that may have taken effect `no_effect`.
        `seen_stamp` is the `stamp` of those that the operator has confirmed.
        """
        scope = self.scope.narrowed(Permission(wanted.action), Permission.bulk)
        which = _limit_selection(wanted.action, which)
        found = DeadLetterReader(scope).select_pending(which, min(expect + 1, limit or expect + 1))
        seen = min(expect, limit or expect)
        if len(found) == seen:  # `confirm` explains any other number
            check_stamp(found, seen_stamp)
        if wanted.action == "replay":
            reader, ids = DeadLetterReader(scope), [letter_id for letter_id, _ in found]
            if not rerun_finished:
                reader.reject_finished(ids)
            if reader.list_reasons(ids).intersection(CHECK_BEFORE_REPLAY):
                check_no_effect("Some of these jobs", no_effect, wanted.reason)
        return bulk.confirm(
            self.scope.database, self.store, self.service, self.actor, wanted, found, seen=seen, then=then
        )

    @requiring_audit()
    def stop(self, act_id: int, *, then: Then = noop) -> None:
        """Stop a bulk operation. The dead letters that it has not reached stay open. Raises Ended."""
        if not BulkOperations(self.scope.narrowed(Permission.bulk)).find(act_id):
            raise NotFound("No such bulk operation.")
        with self.scope.database.begin("bulk") as session:
            if not self.store.get(BulkQueries).stop(session, self.service, act_id, ActState.cancelled):
                raise bulk.Ended(f"Bulk operation {act_id} is not running.")
            self.scope.audit_action(session, Action.bulk_stopped, None, act=act_id)
            then(session, None)

    def advance(self, act_id: int) -> BulkAct:
        """Do the work that is due without waiting for the watch process, and return the operation's new state."""
        self.scope.require_everything(Permission.bulk)
        bulk.drive(self.scope.database, self.store, self.service, self.harness.events)
        return self.find(act_id)[0]

    def find(self, act_id: int | None = None, *, limit: int = 50) -> list[BulkAct]:
        """Return bulk operations, newest first: the caller's own, or all for a caller who sees every row."""
        self.scope.require(Permission.view)
        actor = None if self.scope.sees_everything else self.actor

        def find() -> list[BulkAct]:
            with self.scope.begin() as session:
                found = self.store.get(BulkQueries).find(
                    session, self.service, act_id=act_id, actor=actor, limit=limit, tenants=self.scope.tenants
                )
            retries = RetryReader(self.scope).of_operations([each.id for each in found if each.replayed])
            return [each.with_retries(retries.get(each.id)) for each in found]

        return find() if act_id is not None else self.scope.cached(find, "acts", actor, limit)
