"""Worker status and aggregated job counters. Workers report them every few seconds, never per job."""

import json
from collections.abc import Mapping
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.store import capabilities
from harness.store.causes import SLOT
from harness.store.tables import tables_of

#: Seconds without a report after which a worker is no longer listed.
ALIVE = 45
_CURRENT_SLOT = f"date_bin('{SLOT} s', now(), timestamptz '2000-01-01 00:00+00')"


class Activity:
    """Statements on `workers` and `job_counts`."""

    def __init__(self, schema: str) -> None:
        self.tables = tables_of(schema)
        self.workers, self.counts = self.tables.workers.fullname, self.tables.job_counts.fullname

    def exists(self, session: Session) -> bool:
        """Return whether the schema has the tables and this role may use them."""
        return capabilities.has(session, self.workers, "SELECT")

    def report(self, session: Session, service: str, status: Mapping[str, Any]) -> None:
        """Store a worker's status and add the growth of its totals to the counters. Repeating a report adds nothing."""
        query = f"""
            WITH growth AS (
                SELECT :completed - coalesce(max((status->>'completed')::bigint), 0) AS completed,
                    :retried - coalesce(max((status->>'retried')::bigint), 0) AS retried
                FROM {self.workers} WHERE service = :service AND run = :run
            ), worker AS (
                INSERT INTO {self.workers} (service, run, status) VALUES (:service, :run, CAST(:status AS jsonb))
                ON CONFLICT (service, run) DO UPDATE SET status = excluded.status, seen_at = now()
            )
            INSERT INTO {self.counts} AS c (service, slot, completed, retried)
            SELECT :service, {_CURRENT_SLOT}, completed, retried FROM growth WHERE completed + retried > 0
            ON CONFLICT (service, slot) DO UPDATE
            SET completed = c.completed + excluded.completed, retried = c.retried + excluded.retried"""
        values = {name: status[name] for name in ("run", "completed", "retried")}
        session.execute(text(query), values | {"service": service, "status": json.dumps(status)})

    def live_workers(self, session: Session, service: str) -> list[dict[str, Any]]:
        """Return the latest status of each worker that has reported recently, by name."""
        query = f"""
            SELECT DISTINCT ON (status->>'name') status, seen_at FROM {self.workers}
            WHERE service = :service AND seen_at > now() - interval '{ALIVE} s'
            ORDER BY status->>'name', seen_at DESC"""
        return [row.status | {"seen_at": row.seen_at} for row in session.execute(text(query), {"service": service})]

    def throughput(self, session: Session, service: str, slots: int) -> dict[str, list[int]]:
        """Return the jobs completed, retried and failed in each five minutes, the current interval last."""
        query = f"""
            SELECT extract(epoch FROM {_CURRENT_SLOT} - slot)::bigint / {SLOT} AS ago,
                sum(completed) AS completed, sum(retried) AS retried, sum(failed) AS failed
            FROM (
                SELECT slot, completed, retried, 0 AS failed FROM {self.counts} WHERE service = :service
                UNION ALL
                SELECT slot, 0, 0, deaths FROM {self.tables.cause_deaths.fullname} d
                JOIN {self.tables.causes.fullname} c ON c.id = d.cause_id WHERE c.service = :service
            ) counted WHERE slot > now() - :slots * interval '{SLOT} s' AND slot <= now() GROUP BY slot"""
        series = {name: [0] * slots for name in ("completed", "retried", "failed")}
        for row in session.execute(text(query), {"service": service, "slots": slots}).mappings():
            for name, counts in series.items():
                counts[slots - 1 - row["ago"]] = int(row[name])
        return series

    def prune(self, session: Session, service: str) -> None:
        """Delete statuses and counters that are more than a day old."""
        if self.exists(session):
            for table, column in ((self.workers, "seen_at"), (self.counts, "slot")):
                old = f"DELETE FROM {table} WHERE service = :service AND {column} < now() - interval '1 day'"
                session.execute(text(old), {"service": service})
