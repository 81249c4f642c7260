"""Copy a tracked task's message to `tracked_runs`, inside the server, in the transaction that acknowledges it."""

import json
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from sqlalchemy.exc import DBAPIError

from harness.db.dbapi.direct import DirectSql
from harness.relay.feeds import Lease
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.relay_error import IN_FLIGHT
from harness.worker.tracked import RunCopy

#: Seconds for which tasks are acknowledged without a copy after one has failed.
RETRY_AFTER = 5.0
_MESSAGE = "queue, body, headers, properties, content_type, content_encoding"


class RunCopies:
    """The statements of one feed. A table that is locked, missing or forbidden never keeps a task from starting."""

    def __init__(self, harness: Runtime, token: int) -> None:
        self.harness = harness
        self._token = token
        self._table = harness.store.tables.tracked_runs
        self._lock = f"LOCK {self._table.fullname} IN ROW EXCLUSIVE MODE NOWAIT; "
        # IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
        self._insert = f"""
            INSERT INTO {self._table.fullname}
                (id, service, worker, task, job_id, attempt, letter_id, leased_until, {_MESSAGE})
            SELECT id, service, worker, task, job_id, attempt, letter_id, now() + make_interval(secs => %(timeout)s),
                {_MESSAGE}
            FROM json_to_recordset(CAST(%(copies)s AS json)) copies (
                row_id bigint, row_job_id text,
                id text, service text, worker text, task text, job_id text, attempt int, letter_id bigint
            ), LATERAL (
                SELECT {_MESSAGE} FROM {harness.store.tables.inbox.fullname}
                WHERE id = row_id AND (job_id = row_job_id AND lease_token = %(token)s AND {IN_FLIGHT}) IS TRUE
                FOR UPDATE
            ) message
            ON CONFLICT DO NOTHING RETURNING id"""
        self._retry_at = 0.0
        #: A run drops out by itself once the worker's journal, which deletes its row otherwise, has forgotten it.
        self._finished: WeakValueDictionary[str, RunCopy] = WeakValueDictionary()

    def is_available(self, sql: DirectSql) -> bool:
        """Return whether to attempt a copy."""
        is_due = time.monotonic() >= self._retry_at
        return is_due and capabilities.has(sql, self._table, "SELECT, INSERT, UPDATE, DELETE", per_job=True)

    def note_failure(self) -> None:
        """Attempt no copy for a while. The worker's journal writes those rows when it can."""
        self._retry_at = time.monotonic() + RETRY_AFTER

    def note_finished(self, copy: RunCopy) -> None:
        """Note a run that has ended without a failure. Any thread may call this."""
        self._finished[copy.id] = copy

    def take_finished(self) -> dict[str, RunCopy]:
        """Return the runs that have finished since the last call, by ID."""
        finished: dict[str, RunCopy] = {}
        with suppress(KeyError):
            while True:
                finished.update([self._finished.popitem()])
        return finished

    def build_insert(self, copies: Mapping[Lease, RunCopy]) -> tuple[str, dict[str, Any]]:
        """Return the SQL that stores the copies on a schema without `start_messages`, and the parameters of both."""
        rows = [
            {
                "row_id": lease.id,
                "row_job_id": lease.job_id,
                "id": copy.id,
                "service": copy.service,
                "worker": copy.worker,
                "task": copy.task,
                "job_id": copy.job_id,
                "attempt": copy.attempt,
                "letter_id": copy.letter_id,
            }
            for lease, copy in copies.items()
        ]
        values = {"copies": json.dumps(rows), "token": self._token, "timeout": self.harness.settings.track_timeout}
        return self._lock + self._insert, values

    def delete(self, copy: RunCopy) -> None:
        """Delete the copy of a task that will not start here. Raises DatabaseUnavailable."""
        delete = f"DELETE FROM {self._table.fullname} WHERE id = %(id)s RETURNING id"
        try:
            with self.harness.database.begin_directly("settle") as sql:
                sql.first_row(self._lock + delete, {"id": copy.id})
        except DBAPIError:
            self.note_failure()
