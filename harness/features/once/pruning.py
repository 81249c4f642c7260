"""Prune the fences of `once()`."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from sqlalchemy.orm import Session

from harness.features.once.databases import OnceDatabase, OnceDatabases
from harness.features.once.queries import OnceFences, Retention
from harness.store.pruning import BATCH, PruneRun

log = logging.getLogger("harness")


def prune_once_fences(run: PruneRun) -> None:
    """Prune the fences that `once()` wrote for tasks that ended long ago. They count as fences."""
    once = run.store.get(OnceFences)
    retention = _get_retention(run)
    limit = run.max_fences
    with run.database.begin("prune_plan") as session:
        if not once.is_available(session):
            return
        once.renew_running(session, run.service)
    after: str | None = ""
    while after is not None:
        with run.database.begin("prune_plan") as session:
            expired, after = once.find_expired(session, run.service, retention, after, BATCH)
        delete = partial(once.delete, service=run.service, job_ids=expired, limit=limit)
        deleted: int | None = limit if expired else 0
        while deleted == limit:
            deleted = run.delete_batch("fences", "the fences of once()", delete)
        run.counts["failed"] += deleted is None


def prune_once_databases(databases: OnceDatabases, run: PruneRun) -> None:
    """Prune the fences in the other databases, each batch after the harness's own has said that it may go."""
    retention = _get_retention(run)
    limit = run.max_fences
    # The databases' threads share one connection, which is not the application's.
    home = run.database.clone()
    lock = threading.Lock()

    @contextmanager
    def begin_at_home() -> Iterator[Session]:
        with lock, home.begin("prune_plan") as session:
            yield session

    def prune_one(database: OnceDatabase) -> int:
        once = database.fences
        total = 0
        with database.begin_on_fences() as session:
            once.renew_running(session, run.service, begin_at_home)
        after: str | None = ""
        while after is not None:
            with database.begin_on_fences() as session:
                expired, after = once.find_expired(session, run.service, retention, after, BATCH, begin_at_home)
            deleted = limit if expired else 0
            while deleted == limit:
                with database.begin_on_fences() as session:
                    deleted = once.delete(session, run.service, expired, limit)
                total += deleted
        return total

    try:
        for visit in databases.visit(prune_one):
            run.counts["fences"] += visit.result or 0
            if visit.error is not None:
                log.error("prune: cannot delete the fences of once() in %s", visit.problem)
                run.counts["failed"] += 1
    finally:
        home.dispose()


def _get_retention(run: PruneRun) -> Retention:
    ttl = run.processed_ttl.total_seconds()
    return Retention(ttl, {consumer: seconds for consumer, seconds in run.remember.items() if 0 < seconds < ttl})
