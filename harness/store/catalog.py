"""Tell the relays about the tasks that only other workers import.

Each distinct set of tasks is one row of `workers`, under the service name `<service>/tasks`.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.store import capabilities
from harness.store.tables import tables_of

#: Seconds between a worker's updates of its row. Its plain tasks are ignored after three times as long.
PUBLISH_EVERY = 3600.0
#: Limits apply for longer, because jobs pile up while their workers are scaled to zero.
_IS_KEPT = "seen_at > now() - interval '35 days'"
_IS_CURRENT = f"seen_at > now() - interval '{3 * PUBLISH_EVERY} s'"


class Catalog:
    """The tasks of one service's workers, as of the last `refresh`.

    Attributes:
        caps: Each job's `max_in_flight` by consumer. Where workers disagree, the one that published last decides.
        plain_tasks: The names of tasks that no worker runs as a job.
    """

    def __init__(self, schema: str, service: str) -> None:
        self._table, self._service = tables_of(schema).workers, f"{service}/tasks"
        self._rows: dict[str, dict[str, Any]] = {}
        self._listed: list[tuple[str, bool]] = []
        self.caps: dict[str, int | None] = {}
        self.plain_tasks: set[str] = set()

    def publish(
        self,
        session: Session,
        caps: Mapping[str, int | None],
        jobs: Collection[str],
        plain_tasks: Collection[str],
        queues: Collection[str],
    ) -> None:
        """Store this worker's tasks and queues, and delete the rows that are no longer updated."""
        tasks = {"caps": caps, "jobs": sorted(jobs), "plain": sorted(plain_tasks)}
        status = json.dumps(tasks | {"queues": dict.fromkeys(queues)}, sort_keys=True)  # as in an activity report
        table, run = self._table.fullname, hashlib.sha256(status.encode()).hexdigest()[:32]
        query = f"""
            WITH outdated AS (DELETE FROM {table} WHERE service = :service AND run <> :run AND NOT {_IS_KEPT})
            INSERT INTO {table} (service, run, status) VALUES (:service, :run, CAST(:status AS jsonb))
            ON CONFLICT (service, run) DO UPDATE SET seen_at = now()"""
        session.execute(text(query), {"service": self._service, "run": run, "status": status})

    def refresh(self, session: Session) -> None:
        """Read the rows. The content of each is fetched only once."""
        if not capabilities.has(session, self._table, "SELECT"):
            return
        query = f"""
            SELECT run, {_IS_CURRENT} AS is_current, CASE WHEN run <> ALL(CAST(:known AS text[])) THEN status END
            FROM {self._table.fullname} WHERE service = :service AND {_IS_KEPT} ORDER BY seen_at"""
        found = session.execute(text(query), {"service": self._service, "known": list(self._rows)}).all()
        if (listed := [(row.run, row.is_current) for row in found]) == self._listed:
            return
        self._listed, self._rows = listed, {run: status or self._rows[run] for run, _, status in found}
        self.caps = {consumer: cap for row in self._rows.values() for consumer, cap in row["caps"].items()}
        rows = [self._rows[run] for run, is_current in listed if is_current]
        self.plain_tasks = {name for row in rows for name in row["plain"]}.difference(*(row["jobs"] for row in rows))
