"""Read the causes and the bulk operations together, so that their figures agree during a replay."""

from contextlib import suppress
from dataclasses import dataclass

from harness.db.errors import DatabaseUnavailable
from harness.ops.access.scope import Scope
from harness.ops.letters.bulk_operations import BulkOperations
from harness.ops.letters.bulk_queries import BulkAct, BulkQueries
from harness.ops.letters.cause_queries import Cause, Causes
from harness.ops.letters.causes import CauseReader

#: Maximum number of bulk operations that are read.
MAX_OPERATIONS = 10
#: Attempts to update the figures, which the watch process may be doing too.
ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class Standing:
    """The causes that are not muted, the number of open dead letters, and the newest bulk operations."""

    causes: list[Cause]
    open_count: int
    operations: list[BulkAct]


def read_standing(reader: CauseReader, limit: int) -> Standing:
    """Return up to `limit` causes with the other figures. They are cached as one, so they expire as one."""
    scope = reader.scope

    def complete(fresh: Scope, operations: list[BulkAct]) -> Standing:
        causes = CauseReader(fresh) if scope.sees_all_levels else reader  # which then caches nothing
        return Standing(causes.find(muted=False, limit=limit), causes.names()[2], operations)

    def read() -> Standing:
        fresh = scope.uncached()
        operations = BulkOperations(fresh).find(limit=MAX_OPERATIONS)
        unsettled = [each.id for each in operations if each.settled_at is None]
        if not (unsettled and _can_write(fresh)):
            return complete(fresh, operations)
        _catch_up(fresh, unsettled)
        with scope.snapshot() as moment:
            return complete(moment, BulkOperations(moment).find(limit=MAX_OPERATIONS))

    return scope.cached(read, "standing", limit, None if scope.sees_everything else scope.identity.name)


def _can_write(scope: Scope) -> bool:
    """A viewer's role may have the right to write the audit log, and nothing else."""
    with scope.begin() as session:
        can_record = scope.store.get(BulkQueries).can_record(session)
    return can_record and not scope.is_read_only()


def _catch_up(scope: Scope, act_ids: list[int]) -> None:
    """Record outcomes and count causes up to the same moment. The watch process does each at a different time."""
    causes = scope.store.get(Causes)
    for _ in range(ATTEMPTS):
        with suppress(DatabaseUnavailable), scope.begin(is_snapshot=True) as session:
            for act_id in act_ids:
                scope.store.get(BulkQueries).record_outcomes(session, scope.service, act_id)
            if causes.lock(session, scope.service):
                causes.count(session, scope.service)
                return
