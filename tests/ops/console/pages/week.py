"""A week of invented counts: daily cycles, a slow release, a backlog, and lately the storm of `night`."""

import math
import random
from dataclasses import dataclass
from datetime import datetime, timedelta

from harness.outcomes.counts import RunCounts, observe
from harness.store.monitoring.run_counts import KEEP, KEEP_MINUTES, MERGED, MINUTE, CountQueries, CountsRow, round_down
from tests.rigs.dead_letters import SERVICE, Place

#: The number of times that are drawn for each histogram.
SAMPLES = 60


@dataclass(frozen=True)
class Load:
    """A task with its runs per minute at the busiest hour, and its median seconds."""

    task: str
    queue: str
    per_minute: float
    seconds: float


LOADS = (
    Load("billing.credit_points", "billing", 420, 0.045),
    Load("billing.record_payment", "billing", 95, 0.31),
    Load("billing.send_reminder", "celery", 30, 0.9),
    Load("billing.export_ledger", "celery", 0.02, 240),
)


def add_week(place: Place, now: datetime) -> None:
    """Store the counts as they are after pruning: in half hours, and lately in minutes."""
    chance = random.Random(7)
    by_task, by_queue = [], []
    slot = round_down(now - KEEP, MERGED)
    while slot <= now:
        step = MERGED if now - slot > KEEP_MINUTES else MINUTE
        for load in LOADS:
            counts = _invent(chance, load, slot, min(step, now - slot) / MINUTE, (now - slot) / timedelta(hours=1))
            by_queue.append(CountsRow(slot, load.queue, counts))
            if counts.timed:
                by_task.append(CountsRow(slot, load.task, counts))
        slot += step
    with place.database.begin() as session:
        place.store.get(CountQueries).add(session, SERVICE, "task", by_task)
        place.store.get(CountQueries).add(session, SERVICE, "queue", by_queue)


def _invent(chance: random.Random, load: Load, slot: datetime, minutes: float, hours_ago: float) -> RunCounts:
    busy = (0.6 - 0.4 * math.cos((slot.hour + slot.minute / 60 - 2) * math.pi / 12)) * (
        1 if slot.weekday() < 5 else 0.55
    )
    storm = max(0.0, 1 - hours_ago / 0.75) * (load is LOADS[0])
    backlog = (max(0.0, 1 - abs(hours_ago - 52) / 4) + storm / 4) * (load.queue == "billing")
    slowness = (3.5 if 96 < hours_ago < 118 and load is LOADS[0] else 1) + 6 * bool(storm)
    runs = int(load.per_minute * busy * minutes * chance.uniform(0.85, 1.15) + chance.random())
    retried = int(runs * (0.004 + 0.12 * bool(storm) + 0.08 * (slowness == 3.5)) * chance.uniform(0.5, 1.5))
    failed = int(runs * (0.00003 + 0.008 * bool(storm)) + chance.random())
    completed = int((runs - retried - failed) * (0.55 if storm else 1))
    counts = RunCounts(
        completed, retried, failed, completed, completed * load.seconds * slowness * 1.15, queue=load.queue
    )
    counts.depth = int(busy * chance.uniform(0, 40) + 5200 * backlog)
    samples = min(completed, SAMPLES)
    for _ in range(samples):
        observe(
            counts.waits, chance.lognormvariate(math.log(0.012 + 0.05 * busy + 400 * backlog**2), 0.9 - backlog / 2)
        )
        observe(counts.durations, chance.lognormvariate(math.log(load.seconds * slowness), 0.55))
    for histogram in (counts.waits, counts.durations):
        histogram[:] = [round(count * completed / samples) for count in histogram]
    return counts
