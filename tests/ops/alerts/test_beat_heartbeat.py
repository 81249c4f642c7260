"""Beat reports for itself, but only while its scheduler works."""

from types import SimpleNamespace

import pytest
from celery import signals
from celery.beat import Scheduler

from harness.core.task_names import REPLAY
from harness.ops import beat
from tests.ops.alerts.alerting import make  # noqa: F401


@pytest.fixture
def routines(monkeypatch):
    """Collect the routines that beat would run in a thread."""
    started = []
    monkeypatch.setattr(beat, "start_routines", lambda harness, stop, routines, process: started.extend(routines))
    return started


@pytest.fixture
def reports_at(place, routines, monkeypatch):
    """Return whether beat writes its heartbeat this many seconds after its start."""
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(beat, "time", clock, raising=False)

    def reports_at(harness, seconds):
        clock.monotonic = lambda: seconds
        routines[0].run(harness)
        return bool(place.run("DELETE FROM core.presence WHERE role = 'beat' RETURNING 1"))

    return reports_at


def start_beat(harness, **options):
    scheduler = Scheduler(harness.app, **options)
    service = type("Service", (), {"app": harness.app, "scheduler": scheduler})
    signals.beat_init.send(sender=service())
    return scheduler


def test_heartbeat_pauses_while_the_scheduler_hangs(make, reports_at):  # noqa: F811
    harness = make()
    scheduler = start_beat(harness)
    assert reports_at(harness, 60)
    scheduler.apply_async(scheduler.schedule[REPLAY])
    assert reports_at(harness, 120)
    assert not reports_at(harness, 160)
    scheduler.apply_async(scheduler.schedule[REPLAY])
    assert reports_at(harness, 170)


def test_heartbeat_pauses_if_the_scheduler_hangs_before_its_first_task(make, reports_at):  # noqa: F811
    harness = make()
    start_beat(harness)
    assert not reports_at(harness, 100)


def test_scheduler_may_leave_out_the_maintenance_tasks(make, reports_at):  # noqa: F811
    harness = make()
    start_beat(harness, lazy=True)
    assert reports_at(harness, 1000)


def test_beat_does_not_report_while_the_harness_is_turned_off(make, routines):  # noqa: F811
    start_beat(make(enabled=False))
    assert routines == []
