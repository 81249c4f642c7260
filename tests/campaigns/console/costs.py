"""Count the statements, rows and buffers of each page. Unlike times, these do not depend on the machine.

Each page is opened with an empty cache, which is its worst case, and again with the cache that this has filled.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from harness.ops.access.identity import Permission
from tests.campaigns.console.budgets import BUDGETS, COLD_BUDGET, MAY_GROW
from tests.ops.console.conftest import Console
from tests.rigs.dead_letters import Place
from tests.rigs.servers import run_sql
from tests.schema.plans import explain_all, plans

#: A search of the run history reads its whole index by design, so that table is counted by itself.
HISTORY = "run_batches"
#: At ten times the size, a page may read this many times the rows and buffers, plus the slack. The counts of waiting
#: jobs grow until they reach their cap, and the same number of rows is spread over more blocks.
ROW_GROWTH, BUFFER_GROWTH = 3, 5
SLACK_ROWS, SLACK_BUFFERS = 500, 1000
#: A search of the history needs another statement for every ten batches that may match.
SLACK_STATEMENTS = 5


class Cost(NamedTuple):
    """The work of one request. `rows` includes those that a filter has removed."""

    statements: int
    rows: int
    buffers: int
    #: The rows read from `HISTORY`. They and their buffers are not in the other fields.
    history: int = 0


class PageCost(NamedTuple):
    """A page's cost with an empty cache, and with a full one."""

    cold: Cost
    warm: Cost


def measure(place: Place, paths: Mapping[str, str], broker: str = "memory://") -> dict[str, PageCost]:
    """Open the path of each page, and return its cost."""
    with _explained(place.url) as found, closing(Console(place, history=True)) as console, console.celery:
        console.celery.conf.update(broker_url=broker, task_default_queue="payments")
        for number in range(100):
            console.harness.job(name=f"pay{number}", shared=False)(_pay)
        client = console.client(*Permission)

        def open_page(path: str) -> Cost:
            found.clear()
            response = client.get(path)
            assert response.status_code in (200, 404), (path, response.status_code)
            return _add_up(found)

        costs = {}
        with patch("harness.ops.cache.EVERY", 3600.0):  # nothing expires, however slow the machine is
            for page, path in paths.items():
                open_page(path)  # a connection looks up its capabilities once
                console.app.state.access.cache.clear()
                costs[page] = PageCost(open_page(path), open_page(path))
    return costs


@contextmanager
def _explained(url: str) -> Iterator[list[dict[str, Any]]]:
    """Collect the plans of new connections. A statement's buffers include those of the functions that it calls."""
    alter = f'ALTER DATABASE "{url.rpartition("/")[2]}"'
    explain_all(url)
    for setting in ("log_buffers = on", "log_nested_statements = off"):
        run_sql(url, f"{alter} SET auto_explain.{setting}")
    # Parallel workers read ahead of a LIMIT for as long as the scheduler lets them. The leader runs the same plan.
    run_sql(url, f"{alter} SET max_parallel_workers = 0")
    try:
        with plans() as found:
            yield found
    finally:
        for setting in ("session_preload_libraries", "max_parallel_workers"):
            run_sql(url, f"{alter} RESET {setting}")


def _pay() -> None: ...


def _add_up(found: list[dict[str, Any]]) -> Cost:
    rows = buffers = history = 0
    for plan in found:
        buffers += _count_buffers(plan["Plan"])
        for scan in _list_scans(plan["Plan"]):
            removed = scan.get("Rows Removed by Filter", 0) + scan.get("Rows Removed by Index Recheck", 0)
            read = round((scan["Actual Rows"] + removed) * scan["Actual Loops"])
            if scan["Relation Name"] == HISTORY:
                history += read
                buffers -= _count_buffers(scan)
            else:
                rows += read
    return Cost(len(found), rows, buffers, history)


def _count_buffers(node: dict[str, Any]) -> int:
    return node["Shared Hit Blocks"] + node["Shared Read Blocks"]


def _list_scans(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    if "Relation Name" in node and "Scan" in node["Node Type"]:
        yield node
    for part in node.get("Plans", ()):
        yield from _list_scans(part)


def find_growth(small: Mapping[str, PageCost], large: Mapping[str, PageCost]) -> Iterator[str]:
    """Describe each cost that has grown with the tables. `large` was measured at ten times the size."""
    for page in sorted(small.keys() - MAY_GROW.keys()):
        for cache, before, after in zip(PageCost._fields, small[page], large[page], strict=True):
            rows, buffers = ROW_GROWTH * before.rows + SLACK_ROWS, BUFFER_GROWTH * before.buffers + SLACK_BUFFERS
            for excess in _compare(after, (before.statements + SLACK_STATEMENTS, rows, buffers)):
                yield f"{page} ({cache}) has grown from {before[:3]}: {excess}"


def find_excess(costs: Mapping[str, PageCost], batches: int) -> Iterator[str]:
    """Describe each page that is over its budget, or reads the history's `batches` more than once."""
    for page, (cold, warm) in costs.items():
        yield from (f"{page} is over its budget: {excess}" for excess in _compare(warm, BUDGETS[page]))
        yield from (f"{page} (cold) is over the budget: {excess}" for excess in _compare(cold, COLD_BUDGET))
        if cold.history > batches + SLACK_ROWS:
            yield f"{page} reads {cold.history:,} of the history's {batches:,} batches"


def _compare(cost: Cost, limits: Iterable[int]) -> list[str]:
    triples = zip(Cost._fields, cost, limits, strict=False)
    return [f"{value:,} {name}, expected at most {limit:,}" for name, value, limit in triples if value > limit]
