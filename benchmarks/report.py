"""Turn the results of the throughput benchmark into figures, and compare them with their targets."""

import statistics
from collections.abc import Iterable, Iterator, Sequence

from benchmarks.page import Figure, render_table
from benchmarks.profiles import PROFILES
from benchmarks.rounds import ratio as get_ratio
from benchmarks.run import BASELINE, REVISION, SUBJECT, Comparison, Results

BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ"}
_COSTS = ("jobs/s", "parent µs", "children µs", "PostgreSQL µs", "WAL bytes")
THROUGHPUT = "Rate relative to plain Celery"
SENDING = "Time to send, as a ratio"
PEERS_LINK = "[with the other queues](#other-job-queues)"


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
            *(str(get_ratio(one.rounds, *pair)) for pair in pairs),
            *_costs(one, REVISION),
        ]
        for name, one in run.comparisons.items()
        if REVISION in one.rounds[0]
    )
    return render_table((*head, *_COSTS), rows)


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


def list_figures(run: Results) -> Iterator[Figure]:
    """Yield one broker's ratios, and the costs behind them, which the page leaves out."""
    broker = BROKERS[run.plan.broker]
    for name, profile in PROFILES.items():
        if name in run.plan.linked:
            yield Figure(THROUGHPUT, profile.title, broker, PEERS_LINK)
        if (comparison := run.comparisons.get(name)) is None:
            continue
        details = {"profile": name, "ratio": round(comparison.best_ratio.value, 2), "rounds": len(comparison.rounds)}
        yield Figure(THROUGHPUT, profile.title, broker, str(comparison.best_ratio), profile.published, details)
        costs = {"at the default prefetch": str(comparison.ratio), "best prefetch": str(comparison.prefetch)}
        costs.update(zip(_COSTS, _costs(comparison, comparison.best), strict=True))
        summary = "; ".join(f"{label}: {value}" for label, value in costs.items())
        yield Figure(f"Costs on {broker}", profile.title, "harness / baseline", summary, published=False)
    for role, footprint in run.footprints.items():
        cells = {
            "PSS MiB": f"{footprint.memory:.0f}",
            "connections": str(footprint.connections),
            "send to commit, p50 / p99 ms": f"{footprint.latency.p50 * 1e3:.1f} / {footprint.latency.p99 * 1e3:.1f}",
            "round trips per job": f"{footprint.traffic.round_trips:g}",
        }
        for column, value in cells.items():
            yield Figure(f"An idle, bare worker on {broker}", role, column, value, published=False)
    for row, ratio in run.sending.items():
        yield Figure(SENDING, row, broker, str(ratio), details={"rounds": ratio.rounds})


def _costs(comparison: Comparison, other: str) -> Iterable[str]:
    for field, scale in (("rate", 1), ("parent", 1e6), ("children", 1e6), ("server", 1e6), ("wal", 1)):
        values = (
            statistics.median(getattr(samples[role], field) for samples in comparison.rounds)
            for role in (SUBJECT, other)
        )
        yield " / ".join(f"{value * scale:.0f}" if value else "-" for value in values)
