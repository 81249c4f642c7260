"""A queue with messages and no worker opens an alert, unless a worker comes in time."""

import pytest

from harness.worker.reporting.queues import QueueStats
from tests.ops.alerts.activity import report
from tests.ops.alerts.alerting import open_alerts
from tests.rigs.dead_letters import SERVICE

OPEN = {"unattended:gpu": 3}


@pytest.fixture
def look(place, monkeypatch):
    """Evaluate the alerts `after` seconds have passed, with the queue in this state."""

    def look(after=0, depth=3, oldest=None, **settings):
        passed = ":after * interval '1 s'"
        place.run(
            f"UPDATE core.unattended_queues SET since = since - {passed}, seen_at = seen_at - {passed}", after=after
        )
        stats = [QueueStats("gpu", depth, oldest)]
        monkeypatch.setattr("harness.ops.alerts.unattended.measure_queues", lambda *_: stats)
        return open_alerts(place, **{"alert_unattended": 100} | settings)

    return look


def test_alert_opens_after_the_grace_period_and_closes_with_a_worker(look, place):
    assert [look(), look(60), look(60)] == [{}, {}, OPEN]
    assert place.one("SELECT severity FROM core.alerts") == "normal"
    assert look(15, depth=None) == look(1000) == OPEN
    report(place, queues={"gpu": None})
    assert look() == {}


def test_worker_that_scales_from_zero_restarts_the_grace_period(look):
    assert [look(), look(90, depth=0), look(), look(90)] == [{}] * 4


def test_gap_between_looks_restarts_the_grace_period(look):
    assert [look(), look(3600), look(120)] == [{}, {}, OPEN]


def test_consumer_that_does_not_report_raises_nothing(look):
    assert [look(depth=9), look(90, depth=8), look(90, depth=9, oldest=2), look(90, depth=9, oldest=3)] == [{}] * 4


def test_paused_queue_raises_nothing(look, place):
    place.run(
        "INSERT INTO core.pauses (service, what, name, reason, actor) VALUES (:s, 'queue', 'gpu', 'r', 'a')", s=SERVICE
    )
    assert [look(), look(120)] == [{}, {}]


@pytest.mark.parametrize("settings", [{"alert_unattended": None}, {"alert_severity": {"unattended:gpu": "off"}}])
def test_alert_can_be_turned_off(look, settings):
    assert [look(**settings), look(120, **settings)] == [{}, {}]
