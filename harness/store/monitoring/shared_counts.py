"""Count groups of inbox rows at a cost that does not grow with their number.

Few rows are counted every time, unless an open snapshot makes that dear (see `cooldowns`). For many, all processes
share one count, which is repeated less often as it grows.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.monitoring.cooldowns import build_pages_read, get_cooldown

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


class _Stored(NamedTuple):
    groups: list[RowGroup]
    is_fresh: bool


class SharedCounts:
    """Statements on `shared_counts`."""

    def __init__(self, tables: Tables) -> None:
        self._table = tables.shared_counts
        self._pages_read = text(f"SELECT {build_pages_read(tables)}")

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
        sample = self._sample(session, f"{name}, sample", select_rows(MANY), values)
        if sum(group.rows for group in sample) < MANY:
            return sample
        shared = self._share(session, name, select_rows(None), values)
        # The sample is usually current, so it shows a group that has appeared since.
        return [*{group[:2]: group for group in sorted([*sample, *shared], key=lambda each: each[2:])}.values()]

    def _sample(self, session: Session, name: str, rows: str, values: Mapping[str, Any]) -> list[RowGroup]:
        """Count the first rows. If an open snapshot makes even that dear, share the result for its cooldown."""
        if not self._is_available(session):
            return _group(session, rows, values)
        if (stored := self._read(session, values["service"], name)) and stored.is_fresh:
            return stored.groups
        groups, cooldown = self._group_and_measure(session, rows, values)
        if cooldown and not _is_read_only(session) and self._claim(session, values["service"], name):
            groups, cooldown = self._group_and_measure(session, rows, values)
            if cooldown:
                self._store(session, values["service"], name, groups, cooldown)
        return groups

    def _share(self, session: Session, name: str, rows: str, values: Mapping[str, Any]) -> list[RowGroup]:
        if not self._is_available(session):
            return _group(session, rows, values)
        if (stored := self._read(session, values["service"], name)) and stored.is_fresh:
            return stored.groups
        if _is_read_only(session):
            return _group(session, rows, values)
        if not self._claim(session, values["service"], name):
            return stored.groups if stored else _group(session, rows, values)
        session.execute(text(f"SET LOCAL statement_timeout = '{TIMEOUT}s'"))
        groups = _group(session, rows, values)
        lifetime = max(MIN_LIFETIME, sum(group.rows for group in groups) / ROWS_PER_SECOND)
        self._store(session, values["service"], name, groups, lifetime)
        return groups

    def _group_and_measure(
        self, session: Session, rows: str, values: Mapping[str, Any]
    ) -> tuple[list[RowGroup], float]:
        """Return the groups, and the seconds for which not to count them again."""
        before = session.scalar(self._pages_read)
        groups = _group(session, rows, values)
        return groups, get_cooldown(session.scalar(self._pages_read) - before)

    def _is_available(self, session: Session) -> bool:
        return capabilities.has(session, self._table, "SELECT, INSERT, UPDATE")

    def _read(self, session: Session, service: str, name: str) -> _Stored | None:
        read = f"""SELECT groups, expires_at > now() FROM {self._table.fullname}
            WHERE service = :service AND name = :name"""
        row = session.execute(text(read), {"service": service, "name": name}).first()
        return None if row is None else _Stored([RowGroup(*group) for group in row[0]], row[1])

    def _claim(self, session: Session, service: str, name: str) -> bool:
        claim = "SELECT pg_try_advisory_xact_lock(hashtextextended(:lock, 0))"
        return bool(session.scalar(text(claim), {"lock": f"{self._table.fullname}:{service}:{name}"}))

    def _store(self, session: Session, service: str, name: str, groups: list[RowGroup], seconds: float) -> None:
        store = f"""
            INSERT INTO {self._table.fullname} (service, name, groups, counted_at, expires_at)
            VALUES (:service, :name, CAST(:groups AS jsonb), now(), clock_timestamp() + :seconds * interval '1 s')
            ON CONFLICT (service, name) DO UPDATE
            SET groups = excluded.groups, counted_at = excluded.counted_at, expires_at = excluded.expires_at"""
        values = {"service": service, "name": name, "groups": json.dumps(groups), "seconds": seconds}
        session.execute(text(store), values)


def _is_read_only(session: Session) -> bool:
    return bool(session.scalar(text("SHOW transaction_read_only")) == "on")


def _group(session: Session, rows: str, values: Mapping[str, Any]) -> list[RowGroup]:
    query = f"""
        SELECT name, kind, count(*), coalesce(extract(epoch FROM statement_timestamp() - min(at)), 0)::float8
        FROM ({rows}) counted (name, kind, at) GROUP BY name, kind"""
    return [RowGroup(*row) for row in session.execute(text(query), dict(values))]
