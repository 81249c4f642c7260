"""Delete old fences and dead letters that no late delivery can need.

Each bounded batch has its own transaction. A failed batch is logged and skipped.
"""

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from sqlalchemy.orm import Session

from harness.core.errors import ConfigError
from harness.core.failpoints import failpoint
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.outcomes.outcome import Events, Pruned
from harness.store.audit import Action
from harness.store.fence_pruning import ExpiredFences, FencePruning
from harness.store.monitoring.activity import Activity
from harness.store.pruning import BATCH, FeaturePruners, Progress, Pruner, PruneRun
from harness.store.store import Store

log = logging.getLogger("harness")

DAY = 86_400.0
#: Target duration of a fence batch, in seconds.
PACE = 0.2


def prune(
    database: Database,
    store: Store,
    service: str,
    processed_ttl: float,
    dead_letters_ttl: float,
    events: Events,
    features: FeaturePruners,
    batch: int = 10_000,
    progress: Progress | None = None,
    remember: Mapping[str, float] | None = None,
    actor: str = "harness.prune",
    with_messages: bool = False,
) -> dict[str, int]:
    """Delete a service's expired fences and closed dead letters. Safe to run concurrently.

    A fence is kept while its job has an inbox row or an open dead letter.

    Args:
        processed_ttl: Seconds to keep fences of jobs without `remember=`.
        dead_letters_ttl: Seconds to keep closed dead letters.
        features: The functions that delete the features' rows.
        batch: Maximum fences per transaction.
        remember: Retention in seconds by consumer, for fences written without one.
        actor: Recorded in the audit entry of each batch of dead letters.
        with_messages: Also erase the audit log's copy of each deleted dead letter.

    Returns:
        The numbers of deleted `fences` and `dead_letters`, and of parts that `failed` and are left for the next run.

    Raises:
        ConfigError: A retention period is less than a day.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    if not (processed_ttl >= DAY and dead_letters_ttl >= DAY):
        raise ConfigError(
            f"processed_ttl and dead_letters_ttl must be at least a day, got {processed_ttl:g} s and "
            f"{dead_letters_ttl:g} s. Without its fence, a late delivery would run its job again."
        )
    run = PruneRun(database, store, service, timedelta(seconds=processed_ttl), remember or {}, batch, progress)
    _apply_retentions(run)
    for prune_feature in features.before_fences:
        prune_feature(run)
    _prune_fences(run)
    for prune_feature in features.after_fences:
        prune_feature(run)
    by_tenant = _prune_dead_letters(run, timedelta(seconds=dead_letters_ttl), actor, with_messages=with_messages)
    _prune_leftovers(run, features.leftovers)
    for prune_feature in features.elsewhere:
        prune_feature(run)
    if run.counts["fences"]:
        events.emit(Pruned("processed_jobs", run.counts["fences"], service))
    for tenant, count in by_tenant.items():
        events.emit(Pruned("dead_letters", count, service, tenant))
    return run.counts


def _apply_retentions(run: PruneRun) -> None:
    """Apply `remember=` to fences that were written without it."""
    for consumer, seconds in run.remember.items():
        with run.database.begin("prune_plan") as session:
            run.store.get(FencePruning).keep(session, consumer, seconds, run.processed_ttl)


def _prune_fences(run: PruneRun) -> None:
    """Prune the fences of all consumers. Those kept forever are not read."""
    with run.database.begin("prune_plan") as session:
        plan = run.store.get(FencePruning).expired(session, run.service, run.processed_ttl)
    for old in plan:
        if not _delete_fences(run, old):
            _delete_by_consumer(run, old)


def _delete_by_consumer(run: PruneRun, old: ExpiredFences) -> None:
    """Retry a failed batch per consumer, so that only the faulty ones are skipped."""
    try:
        with run.database.begin("prune_plan") as session:
            consumers = run.store.get(FencePruning).consumers(session, old)
    except DatabaseUnavailable:
        raise
    except Exception:
        log.exception("prune: cannot read the expired rows of processed_jobs")
        run.counts["failed"] += 1
        return
    for consumer in consumers:
        if not _delete_fences(run, old._replace(consumer=consumer)):
            run.counts["failed"] += 1


def _delete_fences(run: PruneRun, old: ExpiredFences) -> bool:
    """Delete in batches, oldest first. Return False if a batch fails."""
    tables = run.store.inbox.table, run.store.dead_letters.table
    since: datetime | None = None
    size = min(BATCH, run.max_fences)

    def batch(session: Session) -> int:
        nonlocal since
        count, since = run.store.get(FencePruning).prune(session, old, *tables, since=since, limit=size)
        failpoint("prune_fences_written")
        return count

    what = f"the fences of {old.consumer or run.service}"
    while True:
        begun = time.monotonic()
        if run.delete_batch("fences", what, batch, quiet=old.consumer is None) is None:
            return False
        if since is None:
            return True
        size = max(1, min(run.max_fences, 2 * size, round(size * PACE / (time.monotonic() - begun))))


def _prune_dead_letters(run: PruneRun, ttl: timedelta, actor: str, *, with_messages: bool) -> Counter[str | None]:
    """Prune per tenant, so that one failure does not stop the others. Return the number deleted for each."""
    by_tenant: Counter[str | None] = Counter()
    with run.database.begin("prune_plan") as session:
        tenants = run.store.dead_letters.prunable_tenants(session, run.service, ttl)
    for tenant in tenants:

        def batch(session: Session, tenant: str | None = tenant) -> int:
            letter_ids = run.store.dead_letters.prune(session, run.service, tenant, ttl, BATCH)
            deleted = len(letter_ids)
            if deleted and with_messages:
                run.store.audit.expire_messages(session, letter_ids, actor)
            if deleted:
                run.store.audit.write(
                    session,
                    service=run.service,
                    actor=actor,
                    action=Action.purged,
                    tenant=tenant,
                    details={"dead_letters": deleted},
                )
            failpoint("prune_dead_letters_written")
            return deleted

        deleted: int | None = BATCH
        while deleted == BATCH:
            deleted = run.delete_batch("dead_letters", f"the dead letters of tenant {tenant!r}", batch)
            if deleted:
                by_tenant[tenant] += deleted
        if deleted is None:
            run.counts["failed"] += 1
    return by_tenant


def _prune_leftovers(run: PruneRun, pruners: Sequence[Pruner]) -> None:
    """Delete old heartbeats, counters, ordering positions, and the features' leftovers."""
    try:
        with run.database.begin("prune_heartbeats") as session:
            run.store.heartbeats.prune(session, run.service)
            Activity(run.store.schema).prune(session, run.service)
        after: int | None = 0
        while after is not None:
            with run.database.begin("prune_order") as session:
                after = run.store.order.forget_positions(session, run.service, after, BATCH)
        for prune_feature in pruners:
            prune_feature(run)
    except DatabaseUnavailable:
        raise
    except Exception as error:
        log.error("prune: cannot delete old heartbeats, ordering positions and keys of limits: %s", error)
        run.counts["failed"] += 1
