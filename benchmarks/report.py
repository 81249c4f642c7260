"""Record results in results.json, and render them as Markdown.

A run replaces only the rows that it measured. Each row keeps the conditions under which it was measured.
"""

import json
import os
import platform
import statistics
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks.profiles import HEADLINE, PROFILES
from benchmarks.rounds import ratio as get_ratio
from benchmarks.run import BASELINE, REVISION, SUBJECT, Comparison, Results
from benchmarks.stats import Median
from harness import __version__

RESULTS = Path(__file__).with_name("RESULTS.md")
BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ"}
_COSTS = ("jobs/s", "parent µs", "children µs", "PostgreSQL µs", "WAL bytes")
_PACKAGES = ("celery", "kombu", "sqlalchemy", "sentry-sdk", "django")

#: For each broker: its `profiles` by name, and the rows of its `footprints` and `sending` tables.
Record = dict[str, dict[str, Any]]


def last_line(runs: Sequence[Results]) -> str:
    ratios = (
        f"{run.plan.broker}_{name}={one.ratio.value:.2f}" for run in runs for name, one in run.comparisons.items()
    )
    return f"bench: {' '.join(ratios)}"


def compare_revision(run: Results) -> str:
    """Return a table of the working tree against the plan's revision, from the same rounds."""
    revision, pairs = run.plan.revision, ((REVISION, BASELINE), (SUBJECT, BASELINE), (SUBJECT, REVISION))
    head = (BROKERS[run.plan.broker], f"{revision} / plain", "this / plain", f"this / {revision}")
    rows = (
        [
            name,
            *(_format(_numbers(get_ratio(one.rounds, *pair))) for pair in pairs),
            *_costs(one, REVISION),
        ]
        for name, one in run.comparisons.items()
        if REVISION in one.rounds[0]
    )
    return _table((*head, *_COSTS), rows)


def missed(run: Results) -> list[str]:
    """Describe each profile whose median is below its target."""
    found = []
    for name, one in run.comparisons.items():
        profile = PROFILES[name]
        value, target = (
            (one.best_ratio if profile.against_best else one.ratio).value,
            profile.target_on(run.plan.broker),
        )
        if round(value, 2) < target:
            found.append(f"{name} on {run.plan.broker}: {value:.2f}, target {target:.2f}")
    return found


def machine() -> str:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{os.cpu_count()} cores ({platform.machine()}), {memory:.0f} GiB of memory, {platform.system()}"


def record_path(page: Path) -> Path:
    return page.with_name(f"{page.stem.lower()}.json")


def publish(runs: Sequence[Results], load: float, page: Path) -> None:
    """Add the runs to the record beside `page`, and rewrite the page."""
    path = record_path(page)
    record = update(json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}, runs, load)
    path.write_text(json.dumps(record, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    page.write_text(markdown(record), encoding="utf-8")


def update(record: Record, runs: Sequence[Results], load: float) -> Record:
    """Add the runs to `record` and return it. `load` is the machine's load average before them."""
    for run in runs:
        plan, stored = run.plan, record.setdefault(run.plan.broker, {"profiles": {}})
        conditions = (
            f"{datetime.now(UTC):%Y-%m-%d}; {machine()}; load {load:.1f} before the run; "
            f"harness {__version__}, Python {platform.python_version()}, PostgreSQL {run.server}, "
            f"{', '.join(f'{name} {version(name)}' for name in _PACKAGES)}; "
            f"`--concurrency {plan.concurrency} --rounds {plan.rounds} --jobs {plan.jobs}`"
        )
        for name, one in run.comparisons.items():
            stored["profiles"][name] = {
                "conditions": conditions,
                "ratio": _numbers(one.ratio),
                "best_ratio": _numbers(one.best_ratio),
                "best_prefetch": one.prefetch,
                "costs": list(_costs(one, one.best)),
            }
        if run.footprints:
            stored["footprints"] = [
                [
                    name,
                    f"{one.memory:.0f}",
                    str(one.connections),
                    f"{one.latency.p50 * 1e3:.1f} / {one.latency.p99 * 1e3:.1f}",
                    f"{one.traffic.round_trips:g}",
                ]
                for name, one in run.footprints.items()
            ]
        if run.sending:
            stored["sending"] = [[name, str(value)] for name, value in run.sending.items()]
    return record


def markdown(record: Record) -> str:
    """Return the results page."""
    brokers = [broker for broker in BROKERS if broker in record]
    names = [name for name in PROFILES if any(name in record[broker]["profiles"] for broker in brokers)]
    columns = [(broker, ratio) for ratio in ("ratio", "best_ratio") for broker in brokers]
    head = ["profile", *(BROKERS[broker] + ", best prefetch" * (ratio != "ratio") for broker, ratio in columns)]
    rows = [
        [
            f"**{PROFILES[name].title}**" if name in HEADLINE else PROFILES[name].title,
            *(_format(record[broker]["profiles"].get(name, {}).get(ratio)) for broker, ratio in columns),
        ]
        for name in names
    ]
    return f"""# Benchmark results

Written by `make bench`. See [the method](README.md) and [the conditions](#conditions).

## Throughput

Relative to a plain Celery task with the same configuration: first at Celery's default prefetch multiplier, which the
harness also uses, then at the plain task's best of 1, 4 and 64. *Production* is Sentry, task events, Redis results,
prerun and postrun receivers and `max_tasks_per_child=10000`. *Bare* has none of these. Each figure is a median with its
interval, and a dash was not measured.

{_table(head, rows)}
{"".join(_details(broker, record[broker]) for broker in brokers)}
## Conditions

{_conditions(record)}
"""


def _details(broker: str, stored: dict[str, Any]) -> str:
    head = ("profile", "best prefetch", *_COSTS)
    profiles = ((name, stored["profiles"][name]) for name in PROFILES if name in stored["profiles"])
    parts = [
        f"\n## {BROKERS[broker]}",
        "Medians, harness / baseline at its best prefetch multiplier. CPU time and WAL are per job.",
        _table(head, ([name, str(one["best_prefetch"] or ""), *one["costs"]] for name, one in profiles)),
    ]
    if "footprints" in stored:
        columns = ("idle bare worker", "PSS MiB", "connections", "send to commit, p50 / p99 ms", "round trips per job")
        parts.append(_table(columns, stored["footprints"]))
    if "sending" in stored:
        parts.append(_table(("producer", "time ratio"), stored["sending"]))
    return "\n\n".join(parts) + "\n"


def _conditions(record: Record) -> str:
    measured: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for broker, stored in record.items():
        for name, one in stored["profiles"].items():
            measured[one["conditions"]][name].append(BROKERS[broker])
    lines = []
    for conditions, names in measured.items():
        which = (name if len(on) == len(record) else f"{name} on {on[0]}" for name, on in names.items())
        lines.append(f"- {conditions}: {', '.join(which)}.")
    return "\n".join(lines)


def _numbers(median: Median) -> list[float]:
    return [round(number, 2) for number in (median.value, median.low, median.high)]


def _format(numbers: Sequence[float] | None) -> str:
    return "-" if numbers is None else "{:.2f} [{:.2f}, {:.2f}]".format(*numbers)


def _costs(comparison: Comparison, other: str) -> Iterable[str]:
    for field, scale in (("rate", 1), ("parent", 1e6), ("children", 1e6), ("server", 1e6), ("wal", 1)):
        values = (
            statistics.median(getattr(samples[role], field) for samples in comparison.rounds)
            for role in (SUBJECT, other)
        )
        yield " / ".join(f"{value * scale:.0f}" if value else "-" for value in values)


def _table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, ["---"] * len(head), *rows))
