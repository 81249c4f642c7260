"""Alerts about jobs that wait without ever becoming dead letters."""

import pytest

from harness.schema.relay_error import PAUSED
from harness.worker.reporting.queues import QueueStats
from tests.ops.alerts.alerting import open_alerts
from tests.rigs.waiting_jobs import BEHIND_A_BACKLOG, add, add_to_outbox, set_aside


def test_stuck_message_alerts_after_a_grace_period(place):
    add_to_outbox(place, "mail-1")
    assert open_alerts(place) == {}
    place.run("UPDATE core.inbox SET available_at = available_at - interval '5 min'")
    assert open_alerts(place) == {"stuck": 1}
    place.run("DELETE FROM core.inbox")
    assert open_alerts(place) == {}


def test_retry_alert_is_opt_in_and_closes_once_the_count_has_halved(place):
    for number in range(6):
        add(place, f"j{number}", failure="transient")
    assert open_alerts(place) == open_alerts(place, alert_retrying=7) == {}
    for left, expected in ((6, {"retrying:pay": 6}), (3, {"retrying:pay": 3}), (2, {})):
        place.run("DELETE FROM core.inbox WHERE id > :left", left=left)
        assert open_alerts(place, alert_retrying=6) == expected


def test_retry_alert_stays_open_behind_the_sooner_retries_of_another_task(place, monkeypatch):
    monkeypatch.setattr("harness.ops.alerts.alerter.MAX_COUNTED", 2)
    for number in range(3):
        add(place, f"j{number}", failure="transient")
    assert open_alerts(place, alert_retrying=3) == {"retrying:pay": 3}
    for number in range(6):
        add(place, f"k{number}", failure="transient", delay=60, task="refund")
    assert open_alerts(place, alert_retrying=3) == {"retrying:pay": 3, "retrying:refund": 6}


@pytest.mark.parametrize("kind", ["relay", "worker"])
def test_retry_alert_finds_retries_behind_more_jobs_than_it_reads(place, monkeypatch, kind):
    monkeypatch.setattr("harness.ops.alerts.alerter.MAX_COUNTED", 2)
    for number in range(8):
        add(place, f"new-{number}", task="export", delay=0, change=BEHIND_A_BACKLOG[kind])
    for number in range(3):
        add(place, f"j{number}", delay=0, failure="transient", change=BEHIND_A_BACKLOG[kind])
    assert open_alerts(place, alert_retrying=3) == {"retrying:pay": 3}
    place.run(f"UPDATE core.inbox SET {set_aside(PAUSED)}")
    assert open_alerts(place, alert_retrying=3) == {}


def test_slow_queue_alert_stays_open_while_the_broker_is_silent(place, monkeypatch):
    for queue, settings, expected in (
        (QueueStats("q", 393, 480.0), {}, {}),
        (QueueStats("q", 393, 480.0), {"alert_latency": "5m"}, {"queue:q": 393}),
        (QueueStats("q"), {"alert_latency": "5m"}, {"queue:q": 393}),
        (QueueStats("q", 5, 1.0), {"alert_latency": "5m"}, {}),
    ):
        monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_, queue=queue: [queue])
        assert open_alerts(place, **settings) == expected
