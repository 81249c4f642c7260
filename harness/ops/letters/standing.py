"""Read the causes and the bulk operations together, so that their figures agree during a replay."""

from dataclasses import dataclass

from harness.ops.access.scope import Scope
from harness.ops.letters.bulk_operations import BulkOperations
from harness.ops.letters.bulk_queries import BulkAct, BulkQueries
from harness.ops.letters.cause_queries import Cause
from harness.ops.letters.causes import CauseReader, count_causes

#: Maximum number of bulk operations that are read.
MAX_OPERATIONS = 10


@dataclass(frozen=True, slots=True)
class Standing:
    """The causes that are not muted, the number of open dead letters, and the newest bulk operations."""

    causes: list[Cause]
    open_count: int
    operations: list[BulkAct]


def read_standing(reader: CauseReader, limit: int) -> Standing:
    """Return up to `limit` causes with the other figures. They are cached as one, so they expire as one."""
    scope = reader.scope

    def read() -> Standing:
        fresh = scope.uncached()
        bulk = BulkOperations(fresh)
        operations = bulk.find(limit=MAX_OPERATIONS)
        # The watch process records outcomes and counts causes at different times.
        if (unsettled := [each.id for each in operations if each.settled_at is None]) and _can_write(fresh):
            for act_id in unsettled:
                with fresh.begin() as session:
                    fresh.store.get(BulkQueries).record_outcomes(session, fresh.service, act_id)
            count_causes(fresh.database, fresh.store, fresh.service)
            operations = bulk.find(limit=MAX_OPERATIONS)
        causes = CauseReader(fresh) if scope.sees_all_levels else reader  # which then caches nothing
        return Standing(causes.find(muted=False, limit=limit), causes.names()[2], operations)

    return scope.cached(read, "standing", limit, None if scope.sees_everything else scope.identity.name)


def _can_write(scope: Scope) -> bool:
    """A viewer's role may have the right to write the audit log, and nothing else."""
    with scope.begin() as session:
        can_record = scope.store.get(BulkQueries).can_record(session)
    return can_record and not scope.is_read_only()
