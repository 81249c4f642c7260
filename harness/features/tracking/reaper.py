"""Turn the runs of vanished workers into dead letters."""

import time
from collections.abc import Callable
from datetime import datetime

from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.failures.failure import Failure, Kind
from harness.failures.reasons import VANISHED
from harness.features.tracking.dead_letters import find_dead_letters, record_failure
from harness.features.tracking.queries import Run, TrackedTasks
from harness.outcomes.counts import RunCounts
from harness.runtime import Runtime
from harness.store.monitoring.run_counts import SUBJECTS, WRITE, CountQueries
from harness.store.store import Store

#: Called in the transaction that writes a lost run's dead letter.
OnLost = Callable[[Session, Runtime, Run, Failure], None]


class LostRunReaper:
    """Record runs whose lease was expired on two consecutive passes, at least half of `track_timeout` apart.

    After a database outage every lease has expired. The second pass gives live workers time to renew theirs.
    """

    def __init__(self, on_lost: OnLost) -> None:
        self._on_lost = on_lost
        self._expired: set[str] = set()
        self._next_pass = 0.0

    def __call__(self, harness: Runtime) -> None:
        """Check for expired runs if a check is due."""
        if time.monotonic() < self._next_pass:
            return
        settings = harness.settings
        tracked = harness.store.get(TrackedTasks)
        previous, self._expired = self._expired, set()
        with harness.database.begin("expired_runs") as session:
            if tracked.is_available(session):
                self._expired = tracked.expired(session, settings.service)
        self._next_pass = time.monotonic() + settings.track_timeout / 2
        for run_id in sorted(previous & self._expired):
            _reap(harness, run_id, self._on_lost)


def _reap(harness: Runtime, run_id: str, on_lost: OnLost) -> None:
    with harness.database.begin("reap_run") as session:
        run = harness.store.get(TrackedTasks).take_expired(session, run_id)
        if run is None:
            return
        message = f"Worker {run.worker} stopped reporting while it ran this task. The task may have finished."
        failure = Failure(Kind.crashed, VANISHED, message, fingerprint=VANISHED)
        event = record_failure(session, harness.store, run, failure)
        if event is not None:
            on_lost(session, harness, run, failure)
    if event is not None:
        harness.report(event)
        _count_failure(harness, run)


def _count_failure(harness: Runtime, run: Run) -> None:
    """Add a lost run to the counts that its worker would have reported."""
    queries = harness.store.get(CountQueries)
    queue = run.message.queue
    for subject, name in zip(SUBJECTS, (run.task, queue), strict=True):
        # A statement that commits by itself cannot keep the workers' reports waiting for these rows.
        with harness.database.autocommit("count_lost_run") as sql:
            if queries.may(session := sql.get_session(), subject, WRITE):
                queries.add_now(session, run.service, subject, {name: RunCounts(failed=1, queue=queue)})


def retract_losses(database: Database, store: Store, run: Run) -> None:
    """Stop counting a run as failed that was only presumed lost. Its worker counts its real outcome."""
    with database.begin("count_lost_run") as session:
        failures = [failure for letter in find_dead_letters(session, store, run) for failure in letter.failures]
    losses = sorted(each["at"] for each in failures if each.get("run") == run.id and each["error_type"] == VANISHED)
    queries = store.get(CountQueries)
    for at in map(datetime.fromisoformat, losses[run.retracted_losses :]):
        run.retracted_losses += 1
        for subject, name in zip(SUBJECTS, (run.task, run.message.queue), strict=True):
            with database.autocommit("count_lost_run") as sql:
                if queries.may(session := sql.get_session(), subject, WRITE):
                    queries.subtract_failure(session, run.service, subject, name, at)
