"""Run the maintenance tasks from the watch process when beat does not."""

import hashlib
import logging
from collections.abc import Callable

from sqlalchemy import func, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.core.django_connections import close_django_connections
from harness.core.task_names import ALERT, PRUNE, REPLAY
from harness.observe.reports import report_forgotten
from harness.ops.periodic.actions import run_prune, run_scheduled_sweep
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.inbox import seconds
from harness.store.monitoring.heartbeats import BEAT

log = logging.getLogger("harness")

#: A task is overdue when no worker has run it for this many of its intervals.
OVERDUE_INTERVALS = 2
#: Each task's interval setting and work. The watch process always sends alerts and seals the audit log.
_TASKS: dict[str, tuple[str, Callable[[Runtime], object]]] = {
    ALERT: ("alert_every", lambda it: report_forgotten(it.database, it.store, it.settings.service, it.events)),
    REPLAY: ("replay_every", lambda it: run_scheduled_sweep(it, REPLAY)),
    PRUNE: ("prune_every", run_prune),
}


class MaintenanceRuns:
    """Statements on `maintenance`, which elect one watch process to run a task."""

    def __init__(self, tables: Tables) -> None:
        self.table = tables.maintenance

    def is_available(self, session: Session) -> bool:
        """Return whether this role may write to the table."""
        return capabilities.has(session, self.table, "INSERT")

    def register(self, session: Session, service: str, task: str, interval: float) -> None:
        """Start the clock of a new task. Beat gets two intervals to run it first."""
        row = insert(self.table).values(service=service, task=task, claimed_at=func.now() + seconds(interval))
        session.execute(row.on_conflict_do_nothing())

    def reserve(self, session: Session, service: str, task: str, interval: float) -> bool:
        """Reserve a run of `task`. At most one caller succeeds every `interval` seconds."""
        t = self.table
        due = (t.c.service == service, t.c.task == task, t.c.claimed_at <= func.now() - seconds(interval))
        return session.scalar(update(t).where(*due).values(claimed_at=func.now()).returning(t.c.task)) is not None


def get_intervals(harness: Runtime) -> dict[str, float]:
    """Return the interval in seconds of each maintenance task that is enabled."""
    intervals = {task: getattr(harness.settings, setting) for task, (setting, _) in _TASKS.items()}
    return {task: interval for task, interval in intervals.items() if interval is not None}


def get_replayable(harness: Runtime) -> list[str]:
    """Return the consumers for which this app has a `can_replay` to ask."""
    jobs = [job.consumer for job in harness.jobs().values() if job.can_replay]
    return sorted(jobs + [source.spec.consumer for source in harness.sources.values() if source.job.spec.can_replay])


def run_if_overdue(harness: Runtime, task: str) -> bool:
    """Run a maintenance task unless beat or another watch process has run it in time. Return whether it ran."""
    store = harness.store
    service = harness.settings.service
    interval = get_intervals(harness)[task]
    run_name = task
    if task == REPLAY and (replayable := get_replayable(harness)):
        # A process that imports other jobs cannot sweep for these, so it must not take their turn.
        run_name += ":" + hashlib.sha256(ascii(replayable).encode()).hexdigest()[:12]
    with harness.database.begin("claim_maintenance") as session:
        if not store.get(MaintenanceRuns).is_available(session):
            return False
        store.get(MaintenanceRuns).register(session, service, run_name, interval)
        beat_is_on_time = any(
            (seen.role, seen.name) == (BEAT, task) and seen.age < OVERDUE_INTERVALS * interval
            for seen in store.heartbeats.seen(session, service)
        )
        if beat_is_on_time or not store.get(MaintenanceRuns).reserve(session, service, run_name, interval):
            return False
    log.debug("watch: running %s in place of beat", task)
    _, run = _TASKS[task]
    try:
        run(harness)
    finally:
        close_django_connections()
    return True
