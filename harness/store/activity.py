"""Worker status and aggregated job counters. Workers report them every few seconds, never per job."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.core.failure import Reason
from harness.core.totals import FIELDS, Successes
from harness.schema import capabilities
from harness.schema.tables import SLOT, tables_of
from harness.store.state import ALIVE

#: Maximum number of running jobs, and of queues, in one report.
MAX_LISTED = 50
_CURRENT_SLOT = f"date_bin('{SLOT} s', now(), timestamptz '2000-01-01 00:00+00')"


@dataclass(frozen=True, slots=True)
class TaskStats:
    """One task's runs in a period.

    Attributes:
        per_minute: Completed runs per minute.
        failure_rate: The share of runs that were `retried` or have `failed`, from 0 to 1.
        duration: The mean seconds of a completed run.
    """

    task: str
    completed: int
    retried: int
    failed: int
    per_minute: float
    failure_rate: float | None
    duration: float | None


class Activity:
    """Statements on `workers`, `job_counts` and `task_counts`."""

    def __init__(self, schema: str) -> None:
        self.tables = tables_of(schema)
        self.workers = self.tables.workers.fullname
        self.counts = self.tables.job_counts.fullname

    def exists(self, session: Session) -> bool:
        """Return whether this role may read the tables."""
        return capabilities.has(session, self.workers, "SELECT")

    def report(self, session: Session, service: str, status: Mapping[str, Any]) -> None:
        """Store a worker's status and add the growth of its totals to the counters. Repeating a report adds nothing."""
        has_tasks = capabilities.has(session, self.tables.task_counts, "SELECT, INSERT, UPDATE", per_job=True)
        query = f"""
            WITH {self._add_task_counts() if has_tasks else ""} growth AS (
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

    def _add_task_counts(self) -> str:
        """Return the part of `report` that adds the growth of each task's totals."""
        growth = (f"(totals ->> {at})::numeric - coalesce((earlier ->> {at})::numeric, 0)" for at in range(len(FIELDS)))
        return f"""tasks AS (
            INSERT INTO {self.tables.task_counts.fullname} AS c (service, slot, task, {", ".join(FIELDS)})
            SELECT :service, {_CURRENT_SLOT}, task, {", ".join(growth)}
            FROM jsonb_each(CAST(:status AS jsonb) -> 'tasks') AS reported (task, totals)
            LEFT JOIN jsonb_each((SELECT status -> 'tasks' FROM {self.workers} WHERE service = :service AND run = :run))
                AS known (task, earlier) USING (task)
            WHERE totals IS DISTINCT FROM earlier ORDER BY task
            ON CONFLICT (service, slot, task) DO UPDATE
            SET {", ".join(f"{name} = c.{name} + excluded.{name}" for name in FIELDS)}
        ),"""

    def save_successes(self, session: Session, service: str, successes: Successes) -> bool:
        """Store new longest durations and the successes of beat entries. Return False if this role cannot."""
        durations = self.tables.task_durations
        entries = self.tables.schedule_entries
        if not all(capabilities.has(session, t, "SELECT, INSERT, UPDATE", per_job=True) for t in (durations, entries)):
            return False
        has_runs = capabilities.has(session, durations.c.runs, per_job=True)
        query = f"""
            WITH durations AS (
                INSERT INTO {durations.fullname} AS d (service, task, longest {", runs" if has_runs else ""})
                SELECT :service, key, CAST(value AS float8)
                    {", CAST(CAST(:runs AS json) ->> key AS bigint)" if has_runs else ""}
                FROM json_each_text(CAST(:longest AS json)) ORDER BY key
                ON CONFLICT (service, task) DO UPDATE SET longest = greatest(d.longest, excluded.longest)
                    {", runs = d.runs + excluded.runs" if has_runs else ""}
            )
            UPDATE {entries.fullname} SET succeeded_at = now() WHERE service = :service AND name IN (
                SELECT e.name FROM {entries.fullname} e JOIN json_array_elements(CAST(:entries AS json)) done
                    ON e.task = done ->> 0 AND done ->> 1 IN (e.name, '')
                WHERE e.service = :service ORDER BY e.name FOR UPDATE OF e
            )"""
        longest = dict.fromkeys(successes.runs, 0.0) | successes.longest
        values = {"longest": json.dumps(longest), "entries": json.dumps([*successes.entries])}
        session.execute(text(query), values | {"service": service, "runs": json.dumps(successes.runs)})
        return True

    def read_longest(self, session: Session, service: str) -> dict[str, float] | None:
        """Return the seconds of each task's longest success, or None if this role cannot read them."""
        if not capabilities.has(session, self.tables.task_durations, "SELECT"):
            return None
        query = f"SELECT task, longest FROM {self.tables.task_durations.fullname} WHERE service = :service"
        return {row.task: row.longest for row in session.execute(text(query), {"service": service})}

    def task_stats(self, session: Session, service: str, slots: int) -> list[TaskStats]:
        """Return each task's figures for the last `slots` five-minute intervals, busiest first."""
        if not capabilities.has(session, self.tables.task_counts, "SELECT"):
            return []
        start = f"{_CURRENT_SLOT} - (:slots - 1) * interval '{SLOT} s'"
        query = f"""
            SELECT task, sum(completed)::bigint, sum(retried)::bigint, sum(failed)::bigint,
                sum(completed)::float8 * 60 / greatest(extract(epoch FROM now() - ({start}))::float8, 1),
                sum(retried + failed)::float8 / nullif(sum(completed + retried + failed), 0)::float8,
                sum(seconds) / nullif(sum(timed), 0)::float8
            FROM {self.tables.task_counts.fullname} WHERE service = :service AND slot >= {start}
            GROUP BY task ORDER BY sum(completed + retried + failed) DESC, task"""
        return [TaskStats(*row) for row in session.execute(text(query), {"service": service, "slots": slots})]

    def live_workers(self, session: Session, service: str) -> list[dict[str, Any]]:
        """Return the latest status of each worker that has reported recently, by name."""
        query = f"""
            SELECT DISTINCT ON (status->>'name') status - 'tasks' AS status, seen_at FROM {self.workers}
            WHERE service = :service AND seen_at > now() - interval '{ALIVE} s'
            ORDER BY status->>'name', seen_at DESC"""
        return [row.status | {"seen_at": row.seen_at} for row in session.execute(text(query), {"service": service})]

    def may_consume(self, session: Session, queue: str) -> bool:
        """Return False if no worker of any service has listed a queue in its report or its catalog."""
        query = f"""
            SELECT EXISTS (SELECT FROM {self.workers}, jsonb_object_keys(status -> 'queues') WITH ORDINALITY q (name, n)
                WHERE name = :queue OR n = {MAX_LISTED})"""
        return not self.exists(session) or bool(session.scalar(text(query), {"queue": queue}))

    def throughput(self, session: Session, service: str, slots: int) -> dict[str, list[int]]:
        """Return the jobs completed, retried and failed in each five minutes, the current interval last."""
        query = f"""
            SELECT extract(epoch FROM {_CURRENT_SLOT} - slot)::bigint / {SLOT} AS ago,
                sum(completed) AS completed, sum(retried) AS retried, sum(failed) AS failed
            FROM (
                SELECT slot, completed, retried, 0 AS failed FROM {self.counts} WHERE service = :service
                UNION ALL
                SELECT slot, 0, 0, deaths FROM {self.tables.cause_deaths.fullname} d
                JOIN {self.tables.causes.fullname} c ON c.id = d.cause_id
                WHERE c.service = :service AND c.reason <> '{Reason.revoked}'
            ) counted WHERE slot > now() - :slots * interval '{SLOT} s' AND slot <= now() GROUP BY slot"""
        series = {name: [0] * slots for name in ("completed", "retried", "failed")}
        for row in session.execute(text(query), {"service": service, "slots": slots}).mappings():
            for name, counts in series.items():
                counts[slots - 1 - row["ago"]] = int(row[name])
        return series

    def prune(self, session: Session, service: str) -> None:
        """Delete statuses and counters that are more than a day old."""
        if self.exists(session):
            tables = {self.workers: "seen_at", self.counts: "slot"}
            if capabilities.has(session, self.tables.task_counts, "DELETE"):
                tables[self.tables.task_counts.fullname] = "slot"
            for table, column in tables.items():
                old = f"DELETE FROM {table} WHERE service = :service AND {column} < now() - interval '1 day'"
                session.execute(text(old), {"service": service})
