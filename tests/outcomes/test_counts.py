"""Percentiles read from the histograms are close to the exact ones, and a worker's unreported counts are bounded."""

import math
import random

import pytest

from harness.outcomes import totals
from harness.outcomes.counts import SHORTEST, RunCounts, observe, read_percentiles

DISTRIBUTIONS = {
    "constant": lambda chance, scale: scale,
    "narrow": lambda chance, scale: scale * chance.uniform(0.98, 1.02),
    "lognormal": lambda chance, scale: scale * chance.lognormvariate(0, 1),
    "two peaks": lambda chance, scale: scale * chance.choice([1] * 19 + [12]) * chance.uniform(1, 1.1),
}


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_percentiles_of_merged_histograms_are_within_a_tenth(name):
    chance = random.Random(name)
    for _ in range(60):
        scale = 10 ** chance.uniform(-5, 5)
        times = [DISTRIBUTIONS[name](chance, scale) for _ in range(chance.choice([1, 2, 30, 500]))]
        parts = [RunCounts() for _ in range(3)]
        for seconds in times:
            observe(chance.choice(parts).waits, seconds)
        found = read_percentiles(RunCounts.merge(parts).waits)
        for percent in (50, 95, 99):
            exact = sorted(times)[math.ceil(len(times) * percent / 100) - 1]
            assert getattr(found, f"p{percent}") == pytest.approx(exact, rel=0.1, abs=SHORTEST)


def test_extreme_times_fit_a_short_histogram():
    histogram = []
    assert read_percentiles(histogram) is None
    for seconds in (0, -1, math.inf, 1e300):
        observe(histogram, seconds)
    assert (histogram[0], histogram[-1], len(histogram)) == (2, 2, 137)


def test_long_outage_loses_no_count_and_takes_bounded_memory(monkeypatch):
    counted = totals.TaskTotals()
    monkeypatch.setattr(totals, "MAX_COUNTS", 10)
    for minute in range(100):
        with monkeypatch.context() as patch:
            patch.setattr(totals.time, "time", lambda minute=minute: minute * 60.0)
            for task in "abc":
                counted.add(task, "completed", 1.0, queue="jobs")
    counts = counted.take_counts()
    assert (len(counts), sum(each.completed for each in counts.values())) == (12, 300)
