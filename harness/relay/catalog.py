"""Tell the relays about the tasks that only other workers import.

Each distinct set of tasks is one row of `workers`, under the service name `<service>/tasks`. So is each set of limits.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import tables_of

#: Seconds between a worker's updates of its rows. Its tasks are ignored after three times as long.
PUBLISH_EVERY = 3600.0
#: Limits apply for longer, because jobs pile up while their workers are scaled to zero.
IS_CURRENT = f"""seen_at > now() - CASE WHEN starts_with(run, 'caps') THEN interval '35 days'
    ELSE interval '{3 * PUBLISH_EVERY} s' END"""


class Catalog:
    """The tasks of one service's workers, as of the last `refresh`.

    Attributes:
        caps: Each job's `max_in_flight` by consumer. Where workers disagree, the one that published last decides.
        jobs: The names of the jobs.
        plain_tasks: The names of tasks that no worker runs as a job.
    """

    def __init__(self, schema: str, service: str) -> None:
        self._table = tables_of(schema).workers
        self._service = f"{service}/tasks"
        self._rows: dict[str, dict[str, Any]] = {}
        self.caps: dict[str, int | None] = {}
        self.jobs: set[str] = set()
        self.plain_tasks: set[str] = set()

    def publish(
        self,
        session: Session,
        caps: Mapping[str, int | None],
        jobs: Collection[str],
        plain_tasks: Collection[str],
        queues: Collection[str],
    ) -> None:
        """Store this worker's tasks and queues, and delete the rows that are no longer updated.

        The last row that lists a queue stays, because it is the service's claim (see `harness.relay.ownership`).
        """
        tasks = {"jobs": sorted(jobs), "plain": sorted(plain_tasks), "queues": dict.fromkeys(queues)}  # as in a report
        statuses = {"caps": json.dumps({"caps": caps}, sort_keys=True), "tasks": json.dumps(tasks, sort_keys=True)}
        runs = [f"{kind} {hashlib.sha256(status.encode()).hexdigest()[:32]}" for kind, status in statuses.items()]
        query = f"""
            WITH outdated AS (
                DELETE FROM {self._table.fullname} earlier
                WHERE service = :service AND run <> ALL(:runs) AND NOT {IS_CURRENT} AND NOT EXISTS (
                    SELECT FROM jsonb_object_keys(status -> 'queues') queue
                    WHERE queue <> ALL(CAST(:queues AS text[])) AND NOT EXISTS (
                        SELECT FROM {self._table.fullname} WHERE service = :service AND status -> 'queues' ? queue
                        AND (seen_at, run) > (earlier.seen_at, earlier.run)
                    )
                )
            )
            INSERT INTO {self._table.fullname} (service, run, status)
            SELECT :service, run, status
            FROM unnest(CAST(:runs AS text[]), CAST(:statuses AS jsonb[])) AS new (run, status)
            ON CONFLICT (service, run) DO UPDATE SET seen_at = now()"""
        values = {"service": self._service, "runs": runs, "statuses": [*statuses.values()], "queues": [*queues]}
        session.execute(text(query), values)

    def refresh(self, session: Session) -> None:
        """Read the current rows. The content of each is fetched only once."""
        if not capabilities.has(session, self._table, "SELECT"):
            return
        query = f"""
            SELECT run, CASE WHEN run <> ALL(CAST(:known AS text[])) THEN status END FROM {self._table.fullname}
            WHERE service = :service AND {IS_CURRENT} ORDER BY seen_at"""
        found = session.execute(text(query), {"service": self._service, "known": list(self._rows)}).all()
        if [row.run for row in found] == list(self._rows):
            return
        self._rows = {run: status or self._rows[run] for run, status in found}
        rows = self._rows.values()
        self.caps = {consumer: cap for row in rows for consumer, cap in row.get("caps", {}).items()}
        self.jobs = {name for row in rows for name in row.get("jobs", ())}
        self.plain_tasks = {name for row in rows for name in row.get("plain", ())} - self.jobs
