"""Worker status and aggregated job counters. Workers report them every few seconds, never per job."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.failures.failure import Reason
from harness.outcomes.counts import RunCounts
from harness.outcomes.totals import Successes
from harness.schema import capabilities
from harness.schema.tables import SLOT, tables_of
from harness.store.monitoring.run_counts import CountQueries
from harness.store.state import ALIVE

#: Maximum number of the tasks in each state, and of queues, in one report.
MAX_LISTED = 50
_EPOCH = "timestamptz '2000-01-01 00:00+00'"
_CURRENT_SLOT = f"date_bin('{SLOT} s', now(), {_EPOCH})"


class Activity:
    """Statements on `workers`, and on the counts that their reports add to."""

    def __init__(self, schema: str) -> None:
        self.tables = tables_of(schema)
        self.workers = self.tables.workers.fullname
        self.counts = self.tables.job_counts.fullname
        self.run_counts = CountQueries(self.tables)

    def exists(self, session: Session) -> bool:
        """Return whether this role may read the tables."""
        return capabilities.has(session, self.workers, "SELECT")

    def report(
        self,
        session: Session,
        service: str,
        status: Mapping[str, Any],
        counts: Mapping[tuple[int, str, str], RunCounts] = {},
    ) -> None:
        """Store a worker's status and add its new `counts`. A report whose `number` was already stored does nothing."""
        is_new = "EXISTS (SELECT FROM worker)"
        additions, values = self.run_counts.build_report(session, counts, is_new)
        query = f"""
            WITH growth AS (
                SELECT :completed - coalesce(max((status->>'completed')::bigint), 0) AS completed,
                    :retried - coalesce(max((status->>'retried')::bigint), 0) AS retried
                FROM {self.workers} WHERE service = :service AND run = :run
            ), worker AS (
                INSERT INTO {self.workers} AS w (service, run, status) VALUES (:service, :run, CAST(:status AS jsonb))
                ON CONFLICT (service, run) DO UPDATE SET status = excluded.status, seen_at = now()
                WHERE (w.status -> 'number' >= excluded.status -> 'number') IS NOT TRUE RETURNING 1
            ) {"".join(f", addition_{number} AS ({each})" for number, each in enumerate(additions))}
            INSERT INTO {self.counts} AS c (service, slot, completed, retried)
            SELECT :service, {_CURRENT_SLOT}, completed, retried FROM growth WHERE {is_new} AND completed + retried > 0
            ON CONFLICT (service, slot) DO UPDATE
            SET completed = c.completed + excluded.completed, retried = c.retried + excluded.retried"""
        values |= {name: status[name] for name in ("run", "completed", "retried")}
        session.execute(text(query), values | {"service": service, "status": json.dumps(status)})

    def save_successes(self, session: Session, service: str, successes: Successes) -> bool:
        """Store new longest durations and the successes of beat entries. Return False if this role cannot."""
        durations = self.tables.task_durations
        entries = self.tables.schedule_entries
        if not all(capabilities.has(session, t, "SELECT, INSERT, UPDATE", per_job=True) for t in (durations, entries)):
            return False
        query = f"""
            WITH durations AS (
                INSERT INTO {durations.fullname} AS d (service, task, longest, runs)
                SELECT :service, key, CAST(value AS float8), CAST(CAST(:runs AS json) ->> key AS bigint)
                FROM json_each_text(CAST(:longest AS json)) ORDER BY key
                ON CONFLICT (service, task) DO UPDATE
                SET longest = greatest(d.longest, excluded.longest), runs = d.runs + excluded.runs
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

    def live_workers(self, session: Session, service: str) -> list[dict[str, Any]]:
        """Return the latest status of each worker that has reported recently, by name."""
        query = f"""
            SELECT DISTINCT ON (status->>'name') status - ARRAY['tasks', 'unfinished', 'periodic'] AS status, seen_at
            FROM {self.workers}
            WHERE service = :service AND seen_at > now() - interval '{ALIVE} s'
            ORDER BY status->>'name', seen_at DESC"""
        return [row.status | {"seen_at": row.seen_at} for row in session.execute(text(query), {"service": service})]

    def read_latest(self, session: Session, service: str, seconds: float) -> list[dict[str, Any]]:
        """Return the whole latest status of each worker that has reported within `seconds`, with its `age`.

        With `is_name_shared`, another live worker has the same name, and its status is left out.
        """
        query = f"""
            SELECT DISTINCT ON (status->>'name') status, seen_at, extract(epoch FROM now() - seen_at) AS age,
                count(*) FILTER (WHERE seen_at > now() - interval '{ALIVE} s' AND status -> 'is_stopped' IS NULL)
                    OVER (PARTITION BY status->>'name') AS live
            FROM {self.workers} WHERE service = :service AND seen_at > now() - :seconds * interval '1 s'
            ORDER BY status->>'name', seen_at DESC"""
        rows = session.execute(text(query), {"service": service, "seconds": seconds})
        return [
            row.status | {"seen_at": row.seen_at, "age": float(row.age), "is_name_shared": row.live > 1} for row in rows
        ]

    def read_silent(self, session: Session, service: str, seconds: float) -> list[dict[str, Any]]:
        """Return the last status of each process that went silent within `seconds`, even if its name is used again."""
        # A release that reports no versions does not report its shutdown either.
        query = f"""
            SELECT status, seen_at FROM {self.workers} WHERE service = :service
            AND seen_at BETWEEN now() - :seconds * interval '1 s' AND now() - interval '{ALIVE} s'
            AND status -> 'is_stopped' IS NULL AND status -> 'versions' IS NOT NULL ORDER BY seen_at"""
        rows = session.execute(text(query), {"service": service, "seconds": seconds})
        return [row.status | {"seen_at": row.seen_at} for row in rows]

    def read_periodic_runs(self, session: Session, service: str) -> dict[str, dict[str, Any]]:
        """Return the latest run of each beat entry that a worker has reported, with when beat last `sent` it."""
        query = f"""
            SELECT DISTINCT ON (key) key, value, max(CAST(value ->> 'sent' AS float8)) OVER (PARTITION BY key) AS sent
            FROM {self.workers}, jsonb_each(status -> 'periodic') WHERE service = :service
            ORDER BY key, value -> 'at' DESC"""
        return {row.key: row.value | {"sent": row.sent} for row in session.execute(text(query), {"service": service})}

    def list_queues(self, session: Session, service: str) -> list[str]:
        """Return the queues that the service's workers have consumed in the last day."""
        query = f"SELECT DISTINCT jsonb_object_keys(status -> 'queues') FROM {self.workers} WHERE service = :service"
        return [*session.scalars(text(query), {"service": service})]

    def list_foreign_queues(self, session: Session, service: str) -> list[str]:
        """Return the queues that only other services' workers have consumed in the last day."""
        query = f"""
            SELECT name FROM {self.workers}, jsonb_object_keys(status -> 'queues') name
            GROUP BY name HAVING NOT bool_or(service = :service)"""
        return [*session.scalars(text(query), {"service": service})] if self.exists(session) else []

    def may_consume(self, session: Session, queue: str) -> bool:
        """Return False if no worker of any service has listed a queue in its report or its catalog."""
        query = f"""
            SELECT EXISTS (SELECT FROM {self.workers}, jsonb_object_keys(status -> 'queues') WITH ORDINALITY q (name, n)
                WHERE name = :queue OR n = {MAX_LISTED})"""
        return not self.exists(session) or bool(session.scalar(text(query), {"queue": queue}))

    def find_unread(self, session: Session, service: str, queues: Sequence[str]) -> list[str]:
        """Return those of `queues` that no live worker of the service reports consuming."""
        query = f"""
            SELECT DISTINCT jsonb_object_keys(status -> 'queues') FROM {self.workers}
            WHERE service = :service AND seen_at > now() - interval '{ALIVE} s'
                AND status -> 'is_stopped' IS NULL AND status -> 'is_drained' IS DISTINCT FROM 'true'"""
        read = {*session.scalars(text(query), {"service": service})} if self.exists(session) else set()
        return [name for name in queues if name not in read]

    def throughput(self, session: Session, service: str, slots: int) -> dict[str, list[int]]:
        """Return the runs completed, retried and failed in each five minutes, the current interval last."""
        table = self.tables.task_counts.fullname if self.run_counts.may(session, "task") else self.counts
        query = f"""
            SELECT extract(epoch FROM {_CURRENT_SLOT} - slot)::bigint / {SLOT} AS ago,
                sum(completed) AS completed, sum(retried) AS retried, sum(failed) AS failed
            FROM (
                SELECT date_bin('{SLOT} s', slot, {_EPOCH}) AS slot, completed, retried, 0 AS failed
                FROM {table} WHERE service = :service AND slot > now() - :slots * interval '{SLOT} s'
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
        """Delete the statuses and counts that are no longer shown."""
        self.run_counts.prune(session, service)
        if self.exists(session):
            for table, column in {self.workers: "seen_at", self.counts: "slot"}.items():
                old = f"DELETE FROM {table} WHERE service = :service AND {column} < now() - interval '1 day'"
                session.execute(text(old), {"service": service})
