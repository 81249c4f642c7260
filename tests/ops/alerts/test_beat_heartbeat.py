"""Beat reports for itself, but only while its scheduler works."""

from types import SimpleNamespace

import pytest
from celery import signals
from celery.beat import Scheduler

from harness.core.task_names import REPLAY
from harness.ops import beat
from tests.ops.alerts.test_alerts import make  # noqa: F401


@pytest.fixture
def routines(monkeypatch):
    """Collect the routines that beat would run in a thread."""
    started = []
    monkeypatch.setattr(beat, "start_routines", lambda harness, stop, routines, process: started.extend(routines))
    return started


def start_beat(harness):
    scheduler = Scheduler(harness.app)
    service = type("Service", (), {"app": harness.app, "scheduler": scheduler})
    signals.beat_init.send(sender=service())
    return scheduler


def test_heartbeat_pauses_while_the_scheduler_hangs(make, place, routines, monkeypatch):  # noqa: F811
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(beat, "time", clock, raising=False)
    harness = make()
    scheduler = start_beat(harness)

    def reports_at(seconds):
        clock.monotonic = lambda: seconds
        routines[0].run(harness)
        return bool(place.run("DELETE FROM core.presence WHERE role = 'beat' RETURNING 1"))

    assert reports_at(1000), "a scheduler may leave out the maintenance tasks"
    scheduler.apply_async(scheduler.schedule[REPLAY])
    assert reports_at(1060)
    assert not reports_at(1100)
    scheduler.apply_async(scheduler.schedule[REPLAY])
    assert reports_at(1110)


def test_beat_does_not_report_while_the_harness_is_turned_off(make, routines):  # noqa: F811
    start_beat(make(enabled=False))
    assert routines == []
