"""Count runs by outcome, with histograms of their waits and durations from which percentiles can be read."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, zip_longest
from typing import Self

#: Seconds at which a histogram's first bucket ends. Stored histograms depend on this and on `PER_DOUBLING`.
SHORTEST = 2**-12
#: With four buckets per doubling, the middle of a bucket is within 9.1% of any value in it.
PER_DOUBLING = 4
#: Longer times, which exceed six weeks, share the last bucket.
LONGEST = 2**22


@dataclass(frozen=True, slots=True)
class Percentiles:
    """The median and the 95th and 99th percentiles in seconds, each within 10% or a quarter of a millisecond."""

    p50: float
    p95: float
    p99: float


@dataclass(slots=True)
class RunCounts:
    """The runs of one task or queue in one interval.

    Attributes:
        timed: The number of runs whose `seconds` are known.
        waits: A histogram without its trailing zeros, like `durations`.
        queue: The queue of a task's latest run.
        depth: The most messages that were seen waiting in a queue.
    """

    completed: int = 0
    retried: int = 0
    failed: int = 0
    timed: int = 0
    seconds: float = 0.0
    waits: list[int] = field(default_factory=list)
    durations: list[int] = field(default_factory=list)
    queue: str | None = None
    depth: int | None = None

    @classmethod
    def merge(cls, parts: Sequence[RunCounts]) -> Self:
        """Combine counts, which are in chronological order."""
        return cls(
            completed=sum(part.completed for part in parts),
            retried=sum(part.retried for part in parts),
            failed=sum(part.failed for part in parts),
            timed=sum(part.timed for part in parts),
            seconds=sum(part.seconds for part in parts),
            waits=_add_histograms(part.waits for part in parts),
            durations=_add_histograms(part.durations for part in parts),
            queue=next((part.queue for part in reversed(parts) if part.queue is not None), None),
            depth=max((part.depth for part in parts if part.depth is not None), default=None),
        )


def observe(histogram: list[int], seconds: float) -> None:
    """Add a time to a histogram."""
    bucket = math.ceil(PER_DOUBLING * math.log2(min(seconds, LONGEST) / SHORTEST)) if seconds > SHORTEST else 0
    if bucket >= len(histogram):
        histogram.extend([0] * (bucket + 1 - len(histogram)))
    histogram[bucket] += 1


def read_percentiles(histogram: Sequence[int]) -> Percentiles | None:
    """Return a histogram's percentiles by nearest rank, or None if it is empty."""
    ranks = [*accumulate(histogram)]
    if not ranks or not ranks[-1]:
        return None

    def read(percent: int) -> float:
        bucket = next(bucket for bucket, rank in enumerate(ranks) if rank * 100 >= ranks[-1] * percent)
        return float(f"{SHORTEST * 2 ** ((bucket - 0.5) / PER_DOUBLING):.3g}")

    return Percentiles(read(50), read(95), read(99))


def _add_histograms(histograms: Iterable[list[int]]) -> list[int]:
    return [*map(sum, zip_longest(*histograms, fillvalue=0))]
