"""Plot a run's measurements over time, and judge whether any of them got worse."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Sample:
    """The state of a run. `done` is the share of its jobs that have finished."""

    seconds: float
    done: float
    throughput: float
    oldest_due: float
    memory: float
    tables: float
    snapshot: bool


TITLES = {
    "throughput": "Throughput, jobs per second",
    "oldest_due": "Oldest due job, seconds",
    "memory": "Memory of all workers, RSS MiB",
    "tables": "Inbox and fences with their indexes, MiB",
}
#: The parts of a run that are compared, as shares of its jobs. The fan-out precedes the first, and the snapshot lies
#: between them. Tables keep the space that the snapshot made them take, so their first part begins after it.
EARLY, AFTER_SNAPSHOT, LATE = (0.2, 0.4), (0.6, 0.75), (0.8, 0.98)
SNAPSHOT = (0.4, 0.55)


def compare(samples: Sequence[Sample]) -> dict[str, tuple[float, float]]:
    """Return each measure's typical value early and late in the run."""

    def summarize(name: str, part: tuple[float, float]) -> float:
        values = [getattr(sample, name) for sample in samples if part[0] <= sample.done <= part[1]]
        # After a kill, the oldest job waits for a lease to expire. On a fast machine that is half of the time.
        return float(statistics.quantiles(values)[0] if name == "oldest_due" else statistics.median(values))

    return {
        name: (summarize(name, AFTER_SNAPSHOT if name == "tables" else EARLY), summarize(name, LATE)) for name in TITLES
    }


def worsened(samples: Sequence[Sample]) -> list[str]:
    """Describe the measures that got worse by more than noise explains."""
    found = compare(samples)
    limits = {
        "throughput": lambda early, late: late >= 0.8 * early,
        "oldest_due": lambda early, late: late <= 1.5 * early + 1,
        "memory": lambda early, late: late <= 1.1 * early,
        "tables": lambda early, late: late <= 1.1 * early,
    }
    return [
        f"{TITLES[name]}: {early:.1f}, then {late:.1f}"
        for name, (early, late) in found.items()
        if not limits[name](early, late)
    ]


def plot(samples: Sequence[Sample], kills: Sequence[float]) -> str:
    """Return an SVG document with a panel for each measure. `kills` are in seconds since the start."""
    left, width, height, step = 60, 720, 110, 160
    end = samples[-1].seconds

    def x(seconds: float) -> float:
        return round(left + width * seconds / end, 1)

    held = [sample.seconds for sample in samples if sample.snapshot]
    parts = []
    for number, (name, title) in enumerate(TITLES.items()):
        top = 30 + step * number
        bottom, most = top + height, max(getattr(sample, name) for sample in samples) or 1
        points = " ".join(f"{x(one.seconds)},{bottom - height * getattr(one, name) / most:.1f}" for one in samples)
        if held:
            span = x(held[-1]) - x(held[0])
            parts.append(f'<rect x="{x(held[0])}" y="{top}" width="{span:.1f}" height="{height}" fill="#e5e7eb"/>')
        parts += [f'<path d="M{x(kill)} {bottom} v6" stroke="#b91c1c"/>' for kill in kills]
        parts += [
            f'<text x="{left}" y="{top - 8}" font-weight="bold">{title}</text>',
            f'<path d="M{left} {top} V{bottom} H{left + width}" fill="none" stroke="#6b7280"/>',
            f'<polyline points="{points}" fill="none" stroke="#1d4ed8" stroke-width="1.5"/>',
            f'<text x="{left - 6}" y="{top + 10}" text-anchor="end">{most:.0f}</text>',
            f'<text x="{left - 6}" y="{bottom}" text-anchor="end">0</text>',
            f'<text x="{left + width}" y="{bottom + 20}" text-anchor="end">{end / 60:.1f} min</text>',
        ]
    total = step * len(TITLES) + 30
    parts.append(f'<text x="{left}" y="{total - 12}">Grey: an open snapshot. Red: a killed process or worker.</text>')
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {total}" font-family="sans-serif" font-size="13">'
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>", ""])
