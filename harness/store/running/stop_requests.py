"""Requests to stop a running job, which are kept in its row of `job_outcomes`.

A job with `status=True` writes that row in its own transaction, and so does `cancel()`: whichever locks it first wins.
It follows the inbox row in the lock order.
"""

from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.fence import Key
from harness.store.inbox import Arrival

JOB = "job_id = %(job_id)s AND consumer = %(consumer)s"


class JobColumns(NamedTuple):
    """The columns that identify a job in `job_outcomes` and `job_progress`."""

    job_id: str
    consumer: str
    service: str
    task: str
    tenant: str | None

    @classmethod
    def of(cls, arrival: Arrival) -> JobColumns:
        return cls(arrival.job_id, arrival.consumer, arrival.service, arrival.task, arrival.tenant)

    @property
    def key(self) -> Key:
        return Key(self.job_id, self.consumer)


class StopRequest(NamedTuple):
    """A cancellation that the job has not acted on. `binding`: the caller was told that nothing more will commit."""

    message: str
    binding: bool


class StopRequests:
    """Statements on the cancellations in `job_outcomes`."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._progress = tables.job_progress.fullname
        self._outcomes = tables.job_outcomes.fullname
        self._columns = ", ".join(JobColumns._fields)
        self._values = ", ".join(f"%({name})s" for name in JobColumns._fields)
        self._get_request = f"SELECT cancellation, binding FROM {self._outcomes} WHERE {JOB}"
        self._lock_outcome = (
            f"INSERT INTO {self._outcomes} AS o ({self._columns}) VALUES ({self._values}) "
            "ON CONFLICT (job_id, consumer) DO UPDATE SET updated_at = now() RETURNING cancellation, binding"
        )

    def is_available(self, session: Session | DirectSql, *, per_job: bool = False) -> bool:
        """Return whether this role may read the tables."""
        return capabilities.has(session, self._tables.job_outcomes, "SELECT", per_job=per_job)

    def get_request(self, sql: DirectSql, key: Key) -> StopRequest | None:
        """Return the job's pending cancellation, if any."""
        return to_request(sql.first_row(self._get_request, key._asdict()))

    def lock_outcome(self, sql: DirectSql, owner: JobColumns) -> StopRequest | None:
        """Keep `cancel()` waiting until this transaction ends. Return the cancellation that came first, if any."""
        return to_request(sql.first_row(self._lock_outcome, owner._asdict()))

    def request_stop(self, sql: DirectSql, owner: JobColumns, request: StopRequest) -> None:
        """Write a cancellation, after any commit in progress. The caller must then check that the job is unfinished."""
        sql.first_row(
            f"INSERT INTO {self._outcomes} AS o ({self._columns}, cancellation, binding) "
            f"VALUES ({self._values}, %(message)s, %(binding)s) ON CONFLICT (job_id, consumer) DO UPDATE SET "
            "cancellation = coalesce(o.cancellation, excluded.cancellation), binding = o.binding OR excluded.binding, "
            "updated_at = now() RETURNING 1",
            owner._asdict() | request._asdict(),
        )

    def clear_request(self, sql: DirectSql, key: Key) -> None:
        """Delete a cancellation that has been acted on, so that it does not stop a replay."""
        sql.first_row(f"DELETE FROM {self._outcomes} WHERE {JOB} RETURNING 1", key._asdict())

    def move(self, session: Session, key: Key, to: Arrival) -> None:
        """Let a job's progress and pending cancellation follow it to another ID, task, consumer or service."""
        if not self.is_available(session, per_job=True):
            return
        values = key._asdict() | {"service": to.service, "new": to.consumer, "new_id": to.job_id, "task": to.task}
        for table in (self._progress, self._outcomes):
            job = "job_id = :job_id AND consumer = :consumer"
            taken = "job_id = :new_id AND consumer = :new"
            update = f"UPDATE {table} SET service = :service, job_id = :new_id, consumer = :new, task = :task"
            session.execute(text(f"{update} WHERE {job} AND NOT EXISTS (SELECT FROM {table} WHERE {taken})"), values)
            session.execute(text(f"DELETE FROM {table} WHERE {job}"), values)


def to_request(row: Any) -> StopRequest | None:
    return None if row is None or row[0] is None else StopRequest(row[0], row[1])
