"""Prune the run history."""

from harness.features.history.queries import RunBatches
from harness.outcomes.outcome import Pruned
from harness.runtime import Runtime

#: Batches that one transaction deletes.
PRUNED_AT_ONCE = 1000


def prune_history(harness: Runtime) -> int:
    """Delete the batches beyond the history's age and size, even if it is off now, and return their number."""
    settings = harness.settings
    batches = harness.store.get(RunBatches)
    with harness.database.begin("prune_plan") as session:
        if not batches.is_available(session, "SELECT, DELETE"):
            return 0
        expiry = batches.find_expiry(session, settings.service, settings.history_ttl, settings.history_max_bytes)
    total = 0
    deleted = PRUNED_AT_ONCE
    while deleted == PRUNED_AT_ONCE:
        with harness.database.begin("prune_history") as session:
            harness.store.fence.set_lock_timeout(session, 5000)
            deleted = batches.prune(session, settings.service, expiry, PRUNED_AT_ONCE)
        total += deleted
    if total:
        harness.events.emit(Pruned(batches.table.name, total, settings.service))
    return total
