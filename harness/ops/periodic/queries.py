"""SQL that elects one watch process to run a maintenance task that beat has not run."""

from sqlalchemy import func, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.inbox import seconds


class MaintenanceRuns:
    """Statements on `maintenance`."""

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
