"""SQL for tracked tasks: running tasks, their dead letters and their profiles."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from sqlalchemy import delete, func, select, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.core.message import Message
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.inbox import Arrival, dumps, load_message, seconds

_COLUMNS = (
    "id", "service", "worker", "task", "job_id", "attempt", "letter_id",
    "body", "content_type", "content_encoding", "headers", "properties", "queue",
)  # fmt: skip


@dataclass(slots=True)
class Run:
    """One execution of a tracked task.

    Attributes:
        id: Unique per execution. Task IDs are not: Celery neither deduplicates them nor changes them for a retry.
        letter_id: The dead letter that this run replays, if any.
        fails_chord: Whether a failure that Celery handles also fails a chord. It is not stored with a running task,
            because Celery never learns that a worker has vanished, and the chord keeps waiting.
    """

    id: str
    service: str
    worker: str
    task: str
    job_id: str
    attempt: int
    letter_id: int | None
    message: Message
    fails_chord: bool = False


class TrackedTasks:
    """Statements on `tracked_runs` and `task_profiles`."""

    def __init__(self, tables: Tables) -> None:
        self.runs = tables.tracked_runs
        self.profiles = tables.task_profiles
        self.dead_letters = tables.dead_letters

    def is_available(self, session: Session) -> bool:
        """Return whether this role may write to the tables."""
        return capabilities.has(session, self.runs, "INSERT")

    def require_swallowed(self, session: Session) -> None:
        """Raise MissingMigration unless a dead letter can have the reason `swallowed`."""
        revision = capabilities.Revision(str(self.runs.schema), "0035")
        capabilities.require(session, revision, feature="harness_track_swallowed")

    def sync(self, cursor: Any, started: Collection[Run], finished: list[str], timeout: float) -> set[str]:
        """Insert started runs and delete finished ones in one round trip. Return the IDs that were deleted.

        This runs once per task, so it uses a DB-API cursor in autocommit mode and does not wait for the WAL flush.
        Workers rewrite their rows after reconnecting, which repairs the effect of a server crash.
        """
        parameters: list[Any] = [finished]
        for run in started:
            message = run.message
            parameters += (run.id, run.service, run.worker, run.task, run.job_id, run.attempt, run.letter_id)
            parameters += (message.body, message.content_type, message.content_encoding)
            parameters += (dumps(message.headers), dumps(message.properties), message.queue, timeout)
        cursor.execute(_build_sync(self.runs.fullname, len(started)), parameters)
        return set(cursor.fetchone()[0])

    def renew(self, session: Session, id_prefix: str, run_ids: Collection[str], timeout: float) -> None:
        """Extend the leases of `run_ids`, and delete the other runs of the same worker process."""
        t = self.runs
        session.execute(update(t).where(t.c.id.in_(run_ids)).values(leased_until=func.now() + seconds(timeout)))
        session.execute(delete(t).where(t.c.id.startswith(id_prefix), t.c.id.not_in(run_ids)))

    def remove(self, session: Session, run: Run) -> None:
        """Delete the row of a run."""
        session.execute(delete(self.runs).where(self.runs.c.id == run.id))

    def remove_earlier_deliveries(self, session: Session, run: Run) -> None:
        """Delete the rows that earlier deliveries of this run's message left behind."""
        t = self.runs.c
        same = (t.service == run.service, t.task == run.task, t.job_id == run.job_id, t.attempt == run.attempt)
        session.execute(delete(self.runs).where(*same, t.body == run.message.body, t.id != run.id))

    def expired(self, session: Session, service: str) -> set[str]:
        """Return the IDs of runs whose lease has expired."""
        t = self.runs.c
        return set(session.scalars(select(t.id).where(t.service == service, t.leased_until < func.now())))

    def take_expired(self, session: Session, run_id: str) -> Run | None:
        """Delete and return a run, unless its lease was renewed or another process took it."""
        t = self.runs
        row = session.execute(delete(t).where(t.c.id == run_id, t.c.leased_until < func.now()).returning(t)).first()
        if row is None:
            return None
        return Run(row.id, row.service, row.worker, row.task, row.job_id, row.attempt, row.letter_id, load_message(row))

    def reopen(self, session: Session, letter_id: int, consumer: str, job_id: str) -> None:
        """Reopen a dead letter that the relay closed when it published the replay."""
        t = self.dead_letters.c
        replayed = (t.id == letter_id, t.consumer == consumer, t.job_id == job_id, t.status == "replayed")
        session.execute(update(self.dead_letters).where(*replayed).values(resolved_at=None))

    def replace_message(self, session: Session, arrival: Arrival) -> None:
        """Replace the message of a task's open dead letter, if it has one."""
        t = self.dead_letters.c
        columns = arrival.columns()
        is_open = (t.consumer == arrival.consumer, t.job_id == arrival.job_id, t.resolved_at.is_(None))
        values = {name: columns[name] for name in ("body", "content_encoding", "headers")}
        session.execute(update(self.dead_letters).where(*is_open).values(values))

    def read_profiles(self, session: Session, service: str) -> dict[str, dict[str, Any]]:
        """Return the stored profiles by task name."""
        t = self.profiles.c
        return {row.task: row.profile for row in session.execute(select(t.task, t.profile).where(t.service == service))}

    def update_profile(
        self, session: Session, service: str, task: str, merge: Callable[[Mapping[str, Any]], dict[str, Any]]
    ) -> dict[str, Any]:
        """Replace a task's profile with `merge(stored)`, under a row lock, and return the result."""
        t = self.profiles
        row = insert(t).values(service=service, task=task, profile={})
        locked = row.on_conflict_do_update(index_elements=["service", "task"], set_={"updated_at": func.now()})
        merged = merge(session.execute(locked.returning(t.c.profile)).scalar_one())
        session.execute(update(t).where(t.c.service == service, t.c.task == task).values(profile=merged))
        return merged


@lru_cache(64)
def _build_sync(table: str, rows: int) -> str:
    sql = f"WITH finished AS (DELETE FROM {table} WHERE id = ANY(%s::text[]) RETURNING id)"
    if rows:
        values = ", ".join([f"({'%s, ' * len(_COLUMNS)}now() + make_interval(secs => %s))"] * rows)
        columns = ", ".join(_COLUMNS)
        sql += f", started AS (INSERT INTO {table} ({columns}, leased_until) VALUES {values} ON CONFLICT DO NOTHING)"
    return f"{sql} SELECT array(SELECT id FROM finished), set_config('synchronous_commit', 'off', true)"
