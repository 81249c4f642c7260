"""Capture the plan of every statement with auto_explain, including those in functions and triggers."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import event
from sqlalchemy.pool import Pool

from tests.rigs.servers import run_sql

#: The fraction of a large table that one statement may read, such as all rows of a service or all recent rows.
SHARE = 0.3
_SETTINGS = {
    "session_preload_libraries": "auto_explain",
    "auto_explain.log_min_duration": "0",
    "auto_explain.log_analyze": "on",
    "auto_explain.log_timing": "off",
    "auto_explain.log_nested_statements": "on",
    "auto_explain.log_format": "json",
    "auto_explain.log_level": "notice",  # sends the plans to the client
}


def explain_all(url: str) -> None:
    """Make new connections to this database report their query plans."""
    name = url.rpartition("/")[2]
    for setting, value in _SETTINGS.items():
        run_sql(url, f"ALTER DATABASE \"{name}\" SET {setting} = '{value}'")


class _Notices:
    """Collect plans from server notices. SQLAlchemy would clear a plain list."""

    def __init__(self, plans: list[dict[str, Any]]) -> None:
        self.plans = plans

    def append(self, notice: str) -> None:
        _, brace, plan = notice.partition("{")
        if " plan:" in notice and brace:
            self.plans.append(json.loads(brace + plan))


@contextmanager
def plans(into: Any = None) -> Iterator[list[dict[str, Any]]]:
    """Collect the plans of connections opened in this block, in a new list or by appending them to `into`."""
    found: list[dict[str, Any]] = [] if into is None else into

    def listen(connection: Any, _: object) -> None:
        connection.notices = _Notices(found)

    event.listen(Pool, "connect", listen)
    try:
        yield found
    finally:
        event.remove(Pool, "connect", listen)


def without_index(found: list[dict[str, Any]], sizes: dict[str, int]) -> list[str]:
    """Describe the scans that are sequential or read over `SHARE` of a table. `sizes` maps tables to row counts."""
    return [
        f"{kind} of {table}, {rows} rows: {statement}"
        for kind, table, rows, statement in _scans(found, sizes)
        if kind == "Seq Scan" or rows > sizes[table] * SHARE
    ]


def read(found: list[dict[str, Any]], table: str) -> int:
    """Return the most rows that any one scan read from `table`, including filtered rows."""
    return max((rows for _, _, rows, _ in _scans(found, [table])), default=0)


def _scans(found: list[dict[str, Any]], tables: Collection[str]) -> Iterator[tuple[str, str, int, str]]:
    """Yield the type, table, row count and statement of each scan."""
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
