"""During a rollout, a watch process undoes no decision of one of 0.4.0, which would make the alert flap."""

import threading

import pytest

from harness.ops.alerts.processes import has_older_watch
from harness.ops.alerts.queries import Alerts
from harness.ops.watch import Routine, watch
from harness.store.heartbeats import BEAT, BEAT_ITSELF, WATCH
from tests.ops.alerts.activity import NO_BEAT, seen
from tests.ops.alerts.alerting import (
    make,  # noqa: F401
    open_alerts,
)
from tests.rigs.dead_letters import SERVICE


@pytest.fixture
def stop_older_watch(place):
    with place.database.begin() as session:
        place.store.heartbeats.touch(session, SERVICE, WATCH, "old@host")
    place.run("UPDATE core.presence SET seen_at = now() + interval '1 hour'")
    return lambda: place.run("UPDATE core.presence SET seen_at = now() - interval '1 min' WHERE name = 'old@host'")


@pytest.mark.parametrize("subject", [NO_BEAT, "silent:beat:harness.prune", "hung:pay"])
def test_alert_of_an_older_watch_stays_open_until_that_watch_stops(place, stop_older_watch, subject):
    seen(place, BEAT, BEAT_ITSELF)
    with place.database.begin() as session:
        place.store.get(Alerts).begin(session, SERVICE, subject, "urgent", "by the older rule", 1)
    assert open_alerts(place) == {subject: 1}
    stop_older_watch()
    assert open_alerts(place) == {}


def test_alert_that_an_older_watch_would_close_opens_when_that_watch_stops(place, stop_older_watch):
    seen(place, BEAT, BEAT_ITSELF, 130)
    assert open_alerts(place) == {}
    stop_older_watch()
    assert open_alerts(place) == {NO_BEAT: 1}


def test_current_watch_is_not_taken_for_an_older_one(place, make):  # noqa: F811
    harness = make()
    stop = threading.Event()
    watch(harness, stop, (Routine("stop", 1.0, lambda _: stop.set()),), "new@host")
    with harness.database.begin() as session:
        assert [each.name for each in harness.store.heartbeats.seen(session, SERVICE)] == ["new@host"]
        assert not has_older_watch(session, harness)
