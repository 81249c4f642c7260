"""Render the results as Markdown and as a one-line summary."""

import os
import platform
import statistics
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from benchmarks.profiles import PROFILES
from benchmarks.run import BASELINE, SUBJECT, Comparison, Results

RESULTS = Path(__file__).with_name("RESULTS.md")
BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ"}
_PACKAGES = ("celery", "kombu", "sqlalchemy", "sentry-sdk", "django")


def last_line(runs: Sequence[Results]) -> str:
    ratios = (
        f"{run.plan.broker}_{name}={one.ratio.value:.2f}" for run in runs for name, one in run.comparisons.items()
    )
    return f"bench: {' '.join(ratios)}"


def missed(run: Results) -> list[str]:
    """Describe each profile whose median is below its target."""
    return [
        f"{name} on {run.plan.broker}: {one.ratio.value:.2f}, target {target:.2f}"
        for name, one in run.comparisons.items()
        if round(one.ratio.value, 2) < (target := PROFILES[name].target_on(run.plan.broker))
    ]


def machine() -> str:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{os.cpu_count()} cores ({platform.machine()}), {memory:.0f} GiB of memory, {platform.system()}"


def markdown(runs: Sequence[Results], load: float) -> str:
    """Return the results page. `load` is the machine's load average before the run."""
    plan = runs[0].plan
    rows = [[PROFILES[name].title, *(str(run.comparisons[name].ratio) for run in runs)] for name in plan.profiles]
    return f"""# Benchmark results

Written by `make bench` on {datetime.now(UTC):%Y-%m-%d}. See [the method](README.md).

- {machine()}; load {load:.1f} before the run.
- Python {platform.python_version()}, PostgreSQL {runs[0].server},
  {", ".join(f"{name} {version(name)}" for name in _PACKAGES)}.
- `--concurrency {plan.concurrency} --rounds {plan.rounds} --jobs {plan.jobs}`.

## Throughput

Relative to a plain Celery task with the same configuration, at its best prefetch multiplier of
{", ".join(map(str, plan.prefetches))}. *Production* is Sentry, task events, Redis results, prerun and postrun receivers
and `max_tasks_per_child=10000`. *Bare* has none of these. The brackets contain the true median with a probability of
{runs[0].comparisons[plan.profiles[0]].ratio.coverage:.0%}.

{_table(["profile", *(BROKERS[run.plan.broker] for run in runs)], rows)}
{"".join(map(_details, runs))}"""


def _details(run: Results) -> str:
    head = ("profile", "baseline prefetch", "jobs/s", "parent µs", "children µs", "PostgreSQL µs", "WAL bytes")
    parts = [
        f"\n## {BROKERS[run.plan.broker]}",
        "Medians, harness / baseline. CPU time and WAL are per job.",
        _table(head, ([name, str(one.prefetch or ""), *_costs(one)] for name, one in run.comparisons.items())),
    ]
    if run.footprints:
        rows = [
            [
                name,
                f"{one.memory:.0f}",
                str(one.connections),
                f"{one.latency.p50 * 1e3:.1f} / {one.latency.p99 * 1e3:.1f}",
                f"{one.traffic.round_trips:g}",
            ]
            for name, one in run.footprints.items()
        ]
        columns = ("idle bare worker", "PSS MiB", "connections", "send to commit, p50 / p99 ms", "round trips per job")
        parts.append(_table(columns, rows))
    if run.sending:
        parts.append(_table(("producer", "time ratio"), ([name, str(value)] for name, value in run.sending.items())))
    return "\n\n".join(parts) + "\n"


def _costs(comparison: Comparison) -> Iterable[str]:
    for field, scale in (("rate", 1), ("parent", 1e6), ("children", 1e6), ("server", 1e6), ("wal", 1)):
        values = (
            statistics.median(getattr(samples[role], field) for samples in comparison.rounds)
            for role in (SUBJECT, BASELINE)
        )
        yield " / ".join(f"{value * scale:.0f}" if value else "-" for value in values)


def _table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, ["---"] * len(head), *rows))
