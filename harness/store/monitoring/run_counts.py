"""SQL for the counts of runs per task and per queue. A row covers a minute at first, and later half an hour."""

import json
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.outcomes.counts import RunCounts
from harness.schema import capabilities
from harness.schema.tables import Tables

Subject = Literal["task", "queue"]
SUBJECTS: tuple[Subject, ...] = ("task", "queue")
MINUTE = timedelta(minutes=1)
#: Rows that are older than `KEEP_MINUTES` are merged into intervals of `MERGED`.
KEEP_MINUTES = timedelta(hours=4)
MERGED = timedelta(minutes=30)
KEEP = timedelta(days=7)
#: The number of rows that are merged at a time.
MERGE_BATCH = 2000
WRITE = "SELECT, INSERT, UPDATE"

_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_SUM = "c.{0} + excluded.{0}"
_HISTOGRAM = "ARRAY(SELECT coalesce(a, 0) + coalesce(b, 0) FROM unnest(c.{0}, excluded.{0}) AS pairs (a, b))"
#: How an upsert combines each field of `RunCounts`.
_COMBINED = {
    **dict.fromkeys(("completed", "retried", "failed", "timed", "seconds"), _SUM),
    "waits": _HISTOGRAM,
    "durations": _HISTOGRAM,
    "queue": "coalesce(excluded.{0}, c.{0})",
    "depth": "greatest(c.{0}, excluded.{0})",
}


class CountsRow(NamedTuple):
    """The counts of the task or queue `name` in the interval that begins at `slot`."""

    slot: datetime
    name: str
    counts: RunCounts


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


def round_down(at: datetime, step: timedelta) -> datetime:
    """Return the start of the interval of length `step` that contains `at`."""
    return at - (at - _EPOCH) % step


class CountQueries:
    """Statements on `task_counts` and `queue_counts`."""

    def __init__(self, tables: Tables) -> None:
        self.tables: dict[Subject, Table] = {"task": tables.task_counts, "queue": tables.queue_counts}

    def may(self, session: Session, subject: Subject, privileges: str = "SELECT", *, per_job: bool = False) -> bool:
        """Return whether the schema has a subject's table, and this role the privileges on it."""
        return capabilities.has(session, self.tables[subject], privileges, per_job=per_job)

    def build_addition(
        self, subject: Subject, rows: Iterable[CountsRow], *, slot: str = "slot", only_if: str = "true"
    ) -> tuple[str, dict[str, str]]:
        """Return a statement that adds `rows`, and its parameters but for `service`.

        Args:
            subject: What the rows' names are of.
            rows: Several may have the same slot and name.
            slot: The expression that is stored for a row's `slot`.
            only_if: A condition without which nothing is added.
        """
        table = self.tables[subject].fullname
        fields = self._get_fields(subject)
        grouped = defaultdict(list)
        for row in rows:
            grouped[row.slot, row.name].append(row.counts)
        records = []
        for (start, name), parts in grouped.items():
            counts = RunCounts.merge(parts)
            records.append({"slot": start.isoformat(), subject: name} | {key: getattr(counts, key) for key in fields})
        query = f"""
            INSERT INTO {table} AS c (service, slot, {subject}, {", ".join(fields)})
            SELECT :service, {slot}, {subject}, {", ".join(fields)}
            FROM json_populate_recordset(CAST(NULL AS {table}), CAST(:{subject}_rows AS json))
            WHERE {only_if} ORDER BY 2, 3
            ON CONFLICT (service, slot, {subject}) DO UPDATE
            SET {", ".join(f"{name} = {_COMBINED[name].format(name)}" for name in fields)}"""
        return query, {f"{subject}_rows": json.dumps(records)}

    def build_report(
        self, session: Session, counts: Mapping[tuple[int, str, str], RunCounts], only_if: str
    ) -> tuple[list[str], dict[str, Any]]:
        """Return the statements that add a worker's counts by minute, task and queue, and their parameters."""
        # The middle of the worker's minute, on the database's clock.
        slot = f"date_bin('1 min', slot + (now() - to_timestamp(:now)) + interval '30 s', '{_EPOCH}')"
        statements = []
        values: dict[str, Any] = {"now": time.time()}
        for subject in SUBJECTS:
            if counts and self.may(session, subject, WRITE, per_job=True):
                rows = (
                    CountsRow(datetime.fromtimestamp(minute * 60, UTC), task if subject == "task" else queue, each)
                    for (minute, task, queue), each in counts.items()
                )
                statement, parameters = self.build_addition(subject, rows, slot=slot, only_if=only_if)
                statements.append(statement)
                values |= parameters
        return statements, values

    def add(self, session: Session, service: str, subject: Subject, rows: Iterable[CountsRow]) -> None:
        """Add counts to those that are stored."""
        query, values = self.build_addition(subject, rows)
        session.execute(text(query), values | {"service": service})

    def add_now(self, session: Session, service: str, subject: Subject, counts: Mapping[str, RunCounts]) -> None:
        """Add counts by name to the database's current minute."""
        rows = [CountsRow(_EPOCH, name, each) for name, each in counts.items()]
        query, values = self.build_addition(subject, rows, slot=f"date_bin('1 min', now(), '{_EPOCH}')")
        session.execute(text(query), values | {"service": service})

    def subtract_failure(self, session: Session, service: str, subject: Subject, name: str, at: datetime) -> None:
        """Take back a failure that was added at about `at`. Its minute may be the next one, or have been merged."""
        table = self.tables[subject].fullname
        rows = f"service = :service AND {subject} = :name AND failed > 0"
        query = f"""
            UPDATE {table} SET failed = failed - 1 WHERE {rows} AND slot = (
                SELECT slot FROM {table} WHERE {rows} AND slot BETWEEN :earliest AND :latest
                ORDER BY slot > :at, slot DESC LIMIT 1
            )"""
        times = {"at": at, "earliest": round_down(at, MERGED), "latest": at + MINUTE}
        session.execute(text(query), {"service": service, "name": name, **times})

    def read(
        self, session: Session, service: str, subject: Subject, name: str | None, since: datetime
    ) -> list[CountsRow]:
        """Return the rows of one task or queue, or with None those of all, oldest first."""
        query = f"""
            SELECT slot, {subject}, {", ".join(self._get_fields(subject))}
            FROM {self.tables[subject].fullname}
            WHERE service = :service AND slot >= :since {"" if name is None else f"AND {subject} = :name"}
            ORDER BY slot"""
        rows = session.execute(text(query), {"service": service, "since": since, "name": name})
        return [_load(row, subject) for row in rows.mappings()]

    def task_stats(self, session: Session, service: str, since: datetime, queue: str | None = None) -> list[TaskStats]:
        """Return each task's figures, busiest first. `queue` selects the tasks that were seen on it."""
        if not self.may(session, "task"):
            return []
        query = f"""
            SELECT task, sum(completed)::bigint, sum(retried)::bigint, sum(failed)::bigint,
                sum(completed)::float8 * 60 / greatest(extract(epoch FROM now() - :since)::float8, 1),
                sum(retried + failed)::float8 / nullif(sum(completed + retried + failed), 0)::float8,
                sum(seconds) / nullif(sum(timed), 0)::float8
            FROM {self.tables["task"].fullname} WHERE service = :service AND slot >= :since
            GROUP BY task {"" if queue is None else "HAVING bool_or(queue = :queue)"}
            ORDER BY sum(completed + retried + failed) DESC, task"""
        rows = session.execute(text(query), {"service": service, "since": since, "queue": queue})
        return [TaskStats(*row) for row in rows]

    def prune(self, session: Session, service: str) -> None:
        """Delete the counts that are more than a week old, and merge the minutes that no chart shows any more."""
        for subject, table in self.tables.items():
            if self.may(session, subject, f"{WRITE}, DELETE"):
                old = f"DELETE FROM {table.fullname} WHERE service = :service AND slot < now() - :keep"
                session.execute(text(old), {"service": service, "keep": KEEP})
                while rows := self._take_minutes(session, service, subject):
                    self.add(
                        session, service, subject, [row._replace(slot=round_down(row.slot, MERGED)) for row in rows]
                    )

    def _take_minutes(self, session: Session, service: str, subject: Subject) -> list[CountsRow]:
        table = self.tables[subject].fullname
        query = f"""
            DELETE FROM {table} WHERE ctid = ANY(ARRAY(
                SELECT ctid FROM {table}
                WHERE service = :service AND slot < now() - :age AND slot <> date_bin(:step, slot, '{_EPOCH}')
                ORDER BY slot LIMIT {MERGE_BATCH} FOR UPDATE SKIP LOCKED
            )) RETURNING slot, {subject}, {", ".join(self._get_fields(subject))}"""
        rows = session.execute(text(query), {"service": service, "age": KEEP_MINUTES, "step": MERGED})
        return sorted((_load(row, subject) for row in rows.mappings()), key=lambda row: row.slot)

    def _get_fields(self, subject: Subject) -> list[str]:
        """Return the fields of `RunCounts` that are stored for a subject."""
        table = self.tables[subject]
        return [name for name in _COMBINED if name in table.c and name != subject]


def _load(row: Mapping[Any, Any], subject: Subject) -> CountsRow:
    fields = {name: value for name, value in row.items() if name not in ("slot", subject) and value is not None}
    return CountsRow(row["slot"], row[subject], RunCounts(**fields))
