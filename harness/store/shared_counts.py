"""Count groups of inbox rows at a cost that does not grow with their number.

Few rows are counted every time. For many, all processes share one count, which is repeated less often as it grows.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import Tables

#: The number of rows from which a count is shared.
MANY = 1000
#: A shared count lasts for one second per this many rows, and for at least `MIN_LIFETIME` seconds.
ROWS_PER_SECOND = 2000
MIN_LIFETIME = 15.0
#: Seconds that counting every row may take. A shorter limit could keep a large count from ever being stored.
TIMEOUT = 120


class RowGroup(NamedTuple):
    """The number of rows with the same two keys, and the age in seconds that the oldest had when they were counted."""

    name: str
    kind: str
    rows: int
    oldest: float


class SharedCounts:
    """Statements on `shared_counts`."""

    def __init__(self, tables: Tables) -> None:
        self._table = tables.shared_counts

    def count(
        self, session: Session, name: str, select_rows: Callable[[int | None], str], values: Mapping[str, Any]
    ) -> list[RowGroup]:
        """Return the groups of some rows.

        Args:
            name: Identifies the count among those of `values["service"]`.
            select_rows: Builds a query for the two keys and the time of each row. Given a limit, it may stop there.
        """
        # The planner overestimates these queries, and would spend longer compiling them than running them.
        session.execute(text("SET LOCAL enable_seqscan = off; SET LOCAL jit = off"))
        sample = _group(session, select_rows(MANY), values)
        if sum(group.rows for group in sample) < MANY:
            return sample
        shared = self._share(session, name, select_rows(None), values)
        # The sample is current, so it shows a group that has appeared since.
        return [*{group[:2]: group for group in sorted([*sample, *shared], key=lambda each: each[2:])}.values()]

    def _share(self, session: Session, name: str, rows: str, values: Mapping[str, Any]) -> list[RowGroup]:
        if not capabilities.has(session, self._table, "SELECT, INSERT, UPDATE"):
            return _group(session, rows, values)
        table = self._table.fullname
        key = {"service": values["service"], "name": name}
        read = f"SELECT groups, expires_at > now() AS is_fresh FROM {table} WHERE service = :service AND name = :name"
        stored = session.execute(text(read), key).first()
        if stored and stored.is_fresh:
            return [RowGroup(*group) for group in stored.groups]
        if session.scalar(text("SHOW transaction_read_only")) == "on":
            return _group(session, rows, values)
        claim = "SELECT pg_try_advisory_xact_lock(hashtextextended(:lock, 0))"
        if not session.scalar(text(claim), {"lock": f"{table}:{values['service']}:{name}"}):
            return [RowGroup(*group) for group in stored.groups] if stored else _group(session, rows, values)
        session.execute(text(f"SET LOCAL statement_timeout = '{TIMEOUT}s'"))
        groups = _group(session, rows, values)
        lifetime = max(MIN_LIFETIME, sum(group.rows for group in groups) / ROWS_PER_SECOND)
        store = f"""
            INSERT INTO {table} (service, name, groups, counted_at, expires_at)
            VALUES (:service, :name, CAST(:groups AS jsonb), now(), clock_timestamp() + :lifetime * interval '1 s')
            ON CONFLICT (service, name) DO UPDATE
            SET groups = excluded.groups, counted_at = excluded.counted_at, expires_at = excluded.expires_at"""
        session.execute(text(store), key | {"groups": json.dumps(groups), "lifetime": lifetime})
        return groups


def _group(session: Session, rows: str, values: Mapping[str, Any]) -> list[RowGroup]:
    query = f"""
        SELECT name, kind, count(*), coalesce(extract(epoch FROM statement_timestamp() - min(at)), 0)::float8
        FROM ({rows}) counted (name, kind, at) GROUP BY name, kind"""
    return [RowGroup(*row) for row in session.execute(text(query), dict(values))]
