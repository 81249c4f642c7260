"""Turn the results of the other job queues into figures."""

from collections.abc import Iterator
from typing import Any

from benchmarks.page import Figure
from benchmarks.report import BROKERS

NAMES = {
    "unfenced": "Plain Celery",
    "handwritten": "Hand-written fence",
    "harness": "The harness",
    "no-broker": "The harness on `harness://`",
    "together": "The harness, `together=100`",
    "lists": "The harness, `Batch`",
    "batches": "celery-batches",
    "dramatiq": "Dramatiq",
    "procrastinate": "Procrastinate",
    "pgqueuer": "PgQueuer",
    "dbos": "DBOS",
    "pgbench": "`pgbench`, no queue",
}
FAILURES = {"before": "Killed before COMMIT", "after": "Killed after COMMIT", "error": "Exception"}
TABLE = "Rate relative to plain Celery"


def list_figures(brokers: dict[str, dict[str, Any]]) -> Iterator[Figure]:
    """Yield each contender's ratio on each broker, and its outcomes. `brokers` holds the contenders of each."""
    for name in next(iter(brokers.values())):
        results = {BROKERS[broker]: contenders[name] for broker, contenders in brokers.items()}
        first = next(iter(results.values()))
        row = f"{NAMES[name]} {first['version']}".strip()
        for broker, result in results.items():
            yield Figure(
                TABLE,
                row,
                f"Against Celery on {broker}",
                "{:.2f} [{:.2f}, {:.2f}]".format(*result["ratio"]),
                details=result,
            )
        for kind in first["effects"]:
            outcomes = {broker: result["effects"][kind] for broker, result in results.items()}
            yield Figure(TABLE, row, FAILURES[kind], _describe_outcomes(outcomes), details={"rounds": 1})


def _describe_outcomes(outcomes: dict[str, str]) -> str:
    """Name the brokers, if their outcomes differ."""
    distinct = set(outcomes.values())
    if len(distinct) == 1:
        return distinct.pop()
    return ", ".join(f"{outcome} on {broker}" for broker, outcome in outcomes.items())
