"""Contenders take turns, and a ratio uses only the rounds that both of its sides ran."""

from unittest.mock import Mock

from benchmarks.rounds import Turn, in_turn, ratio


def build_contender(*rates: float) -> Mock:
    """Return a contender that warms up, and then has these rates."""
    return Mock(work_off=Mock(side_effect=[Mock(rate=rate) for rate in (1, *rates)]))


def test_contender_with_fewer_rounds_is_paired_with_the_first_ones():
    turns = [Turn("base", build_contender(100, 200, 400), 20), Turn("short", build_contender(200, 400), 20, 2)]
    found = ratio(in_turn(turns, 3), "short", "base")
    assert (found.low, found.high, found.rounds) == (2, 2, 2)


def test_order_keeps_rotating_after_a_contender_has_left():
    turns = [Turn(name, Mock(), 20, max_rounds) for name, max_rounds in (("a", None), ("b", 1), ("c", None))]
    assert ["".join(samples) for samples in in_turn(turns, 3)] == ["abc", "ca", "ac"]
