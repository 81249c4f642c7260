"""One run of pruning, and the interface through which a feature deletes its own rows in it."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.store.store import Store

log = logging.getLogger("harness")

#: Maximum rows per transaction, except for fences, whose batches begin at this size.
BATCH = 1000
#: Called after each batch with "fences" or "dead_letters" and the running total.
Progress = Callable[[str, int], None]


@dataclass
class PruneRun:
    """One run of `harness.maintenance.prune.prune`, with its arguments and its counts."""

    database: Database
    store: Store
    service: str
    processed_ttl: timedelta
    remember: Mapping[str, float]
    max_fences: int
    progress: Progress | None

    def __post_init__(self) -> None:
        self.counts = {"fences": 0, "dead_letters": 0, "failed": 0}

    def delete_batch(self, name: str, what: str, batch: Callable[[Session], int], *, quiet: bool = False) -> int | None:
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


Pruner = Callable[[PruneRun], None]


class FeaturePruners(NamedTuple):
    """The functions that delete the features' rows, by their place in a run.

    Attributes:
        before_fences: For rows that are judged by their job's fence.
        after_fences: For rows that are judged by closed dead letters, which are pruned next.
        leftovers: For rows whose order does not matter. An error counts as one failure, and skips the others.
        elsewhere: For rows in other databases. They come last, since one may be down.
    """

    before_fences: Sequence[Pruner] = ()
    after_fences: Sequence[Pruner] = ()
    leftovers: Sequence[Pruner] = ()
    elsewhere: Sequence[Pruner] = ()
