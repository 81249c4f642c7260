"""Delete old fences and dead letters that no late delivery can need.

Each bounded batch has its own transaction. A failed batch is logged and skipped.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.errors import ConfigError
from harness.core.failpoints import failpoint
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.features.limits.queries import LimitKeys
from harness.features.once.databases import OnceDatabase, OnceDatabases
from harness.features.once.queries import OnceFences, Retention
from harness.features.sources.queries import ReceivedMessages
from harness.features.status.queries import Statuses
from harness.features.unique.queries import UniqueJobs
from harness.outcomes.outcome import Events, Pruned
from harness.store.audit import Action
from harness.store.fence_pruning import ExpiredFences, FencePruning
from harness.store.monitoring.activity import Activity
from harness.store.store import Store

log = logging.getLogger("harness")

DAY = 86_400.0
#: Maximum rows per transaction for dead letters and positions, and the initial batch size for fences.
BATCH = 1000
#: Target duration of a fence batch, in seconds.
PACE = 0.2
#: Called after each batch with "fences" or "dead_letters" and the running total.
Progress = Callable[[str, int], None]


def prune(
    database: Database,
    store: Store,
    service: str,
    processed_ttl: float,
    dead_letters_ttl: float,
    events: Events,
    batch: int = 10_000,
    progress: Progress | None = None,
    remember: Mapping[str, float] | None = None,
    actor: str = "harness.prune",
    once_databases: OnceDatabases | None = None,
    with_messages: bool = False,
) -> dict[str, int]:
    """Delete a service's expired fences and closed dead letters. Safe to run concurrently.

    A fence is kept while its job has an inbox row or an open dead letter.

    Args:
        processed_ttl: Seconds to keep fences of jobs without `remember=`.
        dead_letters_ttl: Seconds to keep closed dead letters.
        batch: Maximum fences per transaction.
        remember: Retention in seconds by consumer, for fences written without one.
        actor: Recorded in the audit entry of each batch of dead letters.
        once_databases: The other databases that hold fences of `once()`. They come last, since one may be down.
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
    run = _PruneRun(
        database, store, service, timedelta(seconds=processed_ttl), timedelta(seconds=dead_letters_ttl), progress, actor
    )
    run.keep(remember or {})
    run.statuses()
    run.fences(batch)
    shorter = {consumer: seconds for consumer, seconds in (remember or {}).items() if 0 < seconds < processed_ttl}
    retention = Retention(processed_ttl, shorter)
    run.once_fences(batch, retention)
    run.dead_letters(with_messages=with_messages)
    run.leftovers()
    if once_databases is not None:
        run.once_databases(once_databases, batch, retention)
    if run.counts["fences"]:
        events.emit(Pruned("processed_jobs", run.counts["fences"], service))
    for tenant, count in run.tenants.items():
        events.emit(Pruned("dead_letters", count, service, tenant))
    return run.counts


def prune_received(database: Database, store: Store, service: str, kept: timedelta | None) -> int:
    """Record the outcomes of received messages, delete those older than `kept` (None: all) and return their number.

    Must run before `prune`, which deletes the fences that hold the outcomes.
    """
    after: int | None = 0
    while after is not None:
        with database.begin("received") as session:
            after = store.get(ReceivedMessages).record_outcomes(session, service, after, BATCH)
    deleted = 0
    last = BATCH
    while last == BATCH:
        with database.begin("received") as session:
            last = store.get(ReceivedMessages).prune(session, service, kept or timedelta(0), BATCH)
        deleted += last
    return deleted


@dataclass
class _PruneRun:
    """One run of `prune`, with its counts."""

    database: Database
    store: Store
    service: str
    processed_ttl: timedelta
    dead_letters_ttl: timedelta
    progress: Progress | None
    actor: str

    def __post_init__(self) -> None:
        self.counts = {"fences": 0, "dead_letters": 0, "failed": 0}
        #: Deleted dead letters by tenant.
        self.tenants: Counter[str | None] = Counter()

    def keep(self, remember: Mapping[str, float]) -> None:
        """Apply `remember=` to fences that were written without it."""
        for consumer, seconds in remember.items():
            with self.database.begin("prune_plan") as session:
                self.store.get(FencePruning).keep(session, consumer, seconds, self.processed_ttl)

    def fences(self, limit: int) -> None:
        """Prune the fences of all consumers. Those kept forever are not read."""
        with self.database.begin("prune_plan") as session:
            plan = self.store.get(FencePruning).expired(session, self.service, self.processed_ttl)
        for old in plan:
            if not self._fences(old, limit):
                self._each_consumer(old, limit)

    def once_fences(self, limit: int, retention: Retention) -> None:
        """Prune the fences that `once()` wrote for tasks that ended long ago. They count as fences."""
        once = self.store.get(OnceFences)
        with self.database.begin("prune_plan") as session:
            if not once.is_available(session):
                return
            once.renew_running(session, self.service)
        after: str | None = ""
        while after is not None:
            with self.database.begin("prune_plan") as session:
                expired, after = once.find_expired(session, self.service, retention, after, BATCH)
            delete = partial(once.delete, service=self.service, job_ids=expired, limit=limit)
            deleted: int | None = limit if expired else 0
            while deleted == limit:
                deleted = self._batch("fences", "the fences of once()", delete)
            self.counts["failed"] += deleted is None

    def once_databases(self, databases: OnceDatabases, limit: int, retention: Retention) -> None:
        """Prune the fences in the other databases, each batch after the harness's own has said that it may go."""
        # The databases' threads share one connection, which is not the application's.
        home = self.database.clone()
        lock = threading.Lock()

        @contextmanager
        def begin_at_home() -> Iterator[Session]:
            with lock, home.begin("prune_plan") as session:
                yield session

        def prune_one(database: OnceDatabase) -> int:
            once = database.fences
            total = 0
            with database.begin_on_fences() as session:
                once.renew_running(session, self.service, begin_at_home)
            after: str | None = ""
            while after is not None:
                with database.begin_on_fences() as session:
                    expired, after = once.find_expired(session, self.service, retention, after, BATCH, begin_at_home)
                deleted = limit if expired else 0
                while deleted == limit:
                    with database.begin_on_fences() as session:
                        deleted = once.delete(session, self.service, expired, limit)
                    total += deleted
            return total

        try:
            for visit in databases.visit(prune_one):
                self.counts["fences"] += visit.result or 0
                if visit.error is not None:
                    log.error("prune: cannot delete the fences of once() in %s", visit.problem)
                    self.counts["failed"] += 1
        finally:
            home.dispose()

    def statuses(self) -> None:
        """Prune the progress and results of jobs that ended long ago."""
        statuses = self.store.get(Statuses)
        deleted = BATCH
        try:
            while deleted == BATCH:
                with self.database.begin("prune_statuses") as session:
                    self.store.fence.set_lock_timeout(session, 5000)
                    is_available = statuses.is_available(session)
                    deleted = statuses.prune(session, self.service, self.processed_ttl, BATCH) if is_available else 0
        except DBAPIError as error:
            log.error("prune: cannot delete old progress and results: %s", error)
            self.counts["failed"] += 1

    def _each_consumer(self, old: ExpiredFences, limit: int) -> None:
        """Retry a failed batch per consumer, so that only the faulty ones are skipped."""
        try:
            with self.database.begin("prune_plan") as session:
                consumers = self.store.get(FencePruning).consumers(session, old)
        except DatabaseUnavailable:
            raise
        except Exception:
            log.exception("prune: cannot read the expired rows of processed_jobs")
            self.counts["failed"] += 1
            return
        for consumer in consumers:
            if not self._fences(old._replace(consumer=consumer), limit):
                self.counts["failed"] += 1

    def _fences(self, old: ExpiredFences, limit: int) -> bool:
        """Delete in batches, oldest first. Return False if a batch fails."""
        tables = self.store.inbox.table, self.store.dead_letters.table
        since: datetime | None = None
        size = min(BATCH, limit)

        def batch(session: Session) -> int:
            nonlocal since
            count, since = self.store.get(FencePruning).prune(session, old, *tables, since=since, limit=size)
            failpoint("prune_fences_written")
            return count

        what = f"the fences of {old.consumer or self.service}"
        while True:
            begun = time.monotonic()
            if self._batch("fences", what, batch, quiet=old.consumer is None) is None:
                return False
            if since is None:
                return True
            size = max(1, min(limit, 2 * size, round(size * PACE / (time.monotonic() - begun))))

    def dead_letters(self, *, with_messages: bool) -> None:
        """Prune per tenant, so that one failure does not stop the others."""
        with self.database.begin("prune_plan") as session:
            tenants = self.store.dead_letters.prunable_tenants(session, self.service, self.dead_letters_ttl)
        for tenant in tenants:

            def batch(session: Session, tenant: str | None = tenant) -> int:
                letter_ids = self.store.dead_letters.prune(session, self.service, tenant, self.dead_letters_ttl, BATCH)
                deleted = len(letter_ids)
                if deleted and with_messages:
                    self.store.audit.expire_messages(session, letter_ids, self.actor)
                if deleted:
                    self.store.audit.write(
                        session,
                        service=self.service,
                        actor=self.actor,
                        action=Action.purged,
                        tenant=tenant,
                        details={"dead_letters": deleted},
                    )
                failpoint("prune_dead_letters_written")
                return deleted

            deleted: int | None = BATCH
            while deleted == BATCH:
                deleted = self._batch("dead_letters", f"the dead letters of tenant {tenant!r}", batch)
                if deleted:
                    self.tenants[tenant] += deleted
            if deleted is None:
                self.counts["failed"] += 1

    def leftovers(self) -> None:
        """Delete old heartbeats, counters, ordering positions and the keys of limits."""
        try:
            with self.database.begin("prune_heartbeats") as session:
                self.store.heartbeats.prune(session, self.service)
                Activity(self.store.schema).prune(session, self.service)
            after: int | None = 0
            while after is not None:
                with self.database.begin("prune_order") as session:
                    after = self.store.order.forget_positions(session, self.service, after, BATCH)
            self.limits()
        except DatabaseUnavailable:
            raise
        except Exception as error:
            log.error("prune: cannot delete old heartbeats, ordering positions and keys of limits: %s", error)
            self.counts["failed"] += 1

    def limits(self) -> None:
        """Delete old records of merged jobs, and the keys of limits that are idle."""
        deleted = BATCH
        since = None
        while deleted == BATCH:
            with self.database.begin("prune_limits") as session:
                if not self.store.get(LimitKeys).exists(session):
                    return
                merges, since = self.store.get(UniqueJobs).prune(
                    session, self.service, self.processed_ttl, BATCH, since
                )
                deleted = max(merges, self.store.get(LimitKeys).prune(session, self.service, BATCH))

    def _batch(self, name: str, what: str, batch: Callable[[Session], int], *, quiet: bool = False) -> int | None:
        """Run one transaction. Return the number of deleted rows, or None if it failed."""
        try:
            with self.database.begin("prune") as session:
                # A TRUNCATE or a migration that waits for this transaction blocks the workers.
                self.store.fence.set_lock_timeout(session, 5000)
                count = batch(session)
        except DatabaseUnavailable:
            raise
        except Exception as error:
            log.log(
                logging.INFO if quiet else logging.ERROR,
                "prune: cannot delete %s, continuing: %s",
                what,
                error,
                exc_info=not quiet,
            )
            return None
        self.counts[name] += count
        if self.progress is not None:
            self.progress(name, self.counts[name])
        return count
