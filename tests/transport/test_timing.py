"""Feeds with the same queues rotate, so that one of them answers each notification."""

import pytest

from harness.relay.feeds import Rotation
from harness.transaction.notify import NOTIFY_INTERVAL
from harness.transport.timing import MOST_WINDOWS, WINDOW, Timing

pytestmark = pytest.mark.unit
NOW = 100.005


def make_notified(rank, feeds, *, skew=0.0):
    """Return the timing of an idle feed that is notified at NOW, on a host whose clock is `skew` ahead."""
    timing = Timing()
    timing.join(Rotation(rank, feeds, 1_800_000_000.0), 90.0 + skew)
    timing.finish(99.9 + skew, 99.9 + skew, count=0, has_more=False, wait=60.0)
    timing.notify(NOW + skew)
    return timing


def plan(timing, now=NOW, *, idle=2):
    return timing.plan(now, room=8, idle=idle, is_starved=False)


def test_single_feed_prefetches_at_once():
    assert plan(make_notified(0, 1), idle=0) == (NOW, 8)


@pytest.mark.parametrize("feeds", [2, 30])
def test_feeds_answer_a_notification_one_window_apart_whatever_their_clocks(feeds):
    plans = [plan(make_notified(rank, feeds, skew=0.013 * rank), NOW + 0.013 * rank) for rank in range(feeds)]
    delays = sorted(each.at - NOW - 0.013 * rank for rank, each in enumerate(plans))
    assert delays == pytest.approx([0, *(WINDOW * later - 0.005 for later in range(1, feeds))], abs=1e-4)
    assert {each.rows for each in plans} == {2}


def test_busy_feed_prefetches_only_after_a_rotation():
    assert plan(make_notified(0, 5), idle=0) == (pytest.approx(NOW + 5 * WINDOW), 8)


def test_rotation_of_a_large_fleet_is_bounded():
    assert max(plan(make_notified(rank, 500)).at for rank in range(500)) < NOW + MOST_WINDOWS * WINDOW


def test_backlog_is_prefetched_without_waiting_for_a_window():
    timing = make_notified(0, 5)
    timing.finish(NOW + 1, NOW + 1.01, count=8, has_more=True, wait=1.0)
    found = timing.plan(NOW + 1.01, room=8, idle=2, is_starved=True)
    assert (found.at < NOW + 1, found.rows) == (True, 8)


def test_notified_feed_looks_once_more_for_rows_whose_notification_was_skipped():
    timing = make_notified(0, 1)
    timing.finish(NOW, NOW + 0.001, count=1, has_more=False, wait=1.0)
    again = plan(timing).at
    assert again == NOW + NOTIFY_INTERVAL
    timing.finish(again, again, count=0, has_more=False, wait=1.0)
    assert plan(timing).at == again + 1.0
