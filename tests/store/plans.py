"""The plans of all statements that PostgreSQL runs meanwhile, also of those that functions and triggers send."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import event
from sqlalchemy.pool import Pool

from tests.rigs.servers import run_sql

#: A statement may read so much of a large table: it looks at all that a service has, or at all that is new.
SHARE = 0.3
_SETTINGS = {
    "session_preload_libraries": "auto_explain",
    "auto_explain.log_min_duration": "0",
    "auto_explain.log_analyze": "on",
    "auto_explain.log_timing": "off",
    "auto_explain.log_nested_statements": "on",
    "auto_explain.log_format": "json",
    "auto_explain.log_level": "notice",  # so that the client gets them
}


def explain_all(url: str) -> None:
    """Let each new connection to this database send the plans of its statements."""
    name = url.rpartition("/")[2]
    for setting, value in _SETTINGS.items():
        run_sql(url, f"ALTER DATABASE \"{name}\" SET {setting} = '{value}'")


class _Notices:
    """What the server says to a connection. SQLAlchemy would empty a list."""

    def __init__(self, plans: list[dict[str, Any]]) -> None:
        self.plans = plans

    def append(self, notice: str) -> None:
        _, brace, plan = notice.partition("{")
        if " plan:" in notice and brace:
            self.plans.append(json.loads(brace + plan))


@contextmanager
def plans() -> Iterator[list[dict[str, Any]]]:
    """The plans of the connections that this process opens meanwhile."""
    found: list[dict[str, Any]] = []

    def listen(connection: Any, _: object) -> None:
        connection.notices = _Notices(found)

    event.listen(Pool, "connect", listen)
    try:
        yield found
    finally:
        event.remove(Pool, "connect", listen)


def without_index(found: list[dict[str, Any]], sizes: dict[str, int]) -> list[str]:
    """Of these plans, what reads a large table without an index, or `SHARE` of it. `sizes`: their rows."""
    return [
        f"{kind} of {table}, {rows} rows: {statement}"
        for kind, table, rows, statement in _scans(found, sizes)
        if kind == "Seq Scan" or rows > sizes[table] * SHARE
    ]


def read(found: list[dict[str, Any]], table: str) -> int:
    """The most rows of the table that one part of these plans has read, also those that it did not want."""
    return max((rows for _, _, rows, _ in _scans(found, [table])), default=0)


def _scans(found: list[dict[str, Any]], tables: Collection[str]) -> Iterator[tuple[str, str, int, str]]:
    """What was read of the tables: how, of which one, how many rows, by which statement."""
    for plan in found:
        for node in _nodes(plan["Plan"]):
            if node.get("Relation Name") in tables and "Scan" in node["Node Type"] and node["Actual Loops"]:
                removed = node.get("Rows Removed by Filter", 0) + node.get("Rows Removed by Index Recheck", 0)
                rows = round((node["Actual Rows"] + removed) * node["Actual Loops"])
                yield node["Node Type"], node["Relation Name"], rows, " ".join(plan["Query Text"].split())


def _nodes(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for part in plan.get("Plans", ()):
        yield from _nodes(part)
