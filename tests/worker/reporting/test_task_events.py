"""Task events, fed into the Celery event state that Flower displays."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from celery.events.state import State

from harness.failures.failure import Failure, Kind, Reason
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Outcome, Stale
from harness.worker.consumer import EVENTS_WAIT, Consumer
from harness.worker.reporting.monitoring import RETRIED, MonitorEvent, monitor_event

BOOM = Failure(Kind.transient, "ValueError", "boom", "a traceback")
LOST = Failure(Kind.revoked, "Terminated", "terminated while it ran")


class Job:
    """One job in the event state."""

    def __init__(self) -> None:
        self.state, self.clock = State(), 0

    def emit(self, event: MonitorEvent) -> None:
        self.clock += 1
        about: dict[str, Any] = {"hostname": "w", "timestamp": self.clock, "local_received": self.clock}
        self.state.event({"type": event.type, "uuid": "j", "clock": self.clock, **about, **event.fields})

    def delivered(self, outcome: Outcome, *, replay: bool = False) -> Any:
        for event in (*([RETRIED] if replay else []), MonitorEvent("task-received"), MonitorEvent("task-started")):
            self.emit(event)
        error = ValueError("boom") if isinstance(outcome, (Dead, Deferred)) else None
        self.emit(monitor_event(outcome, error, "7" if isinstance(outcome, Completed) else "", 0.1))
        return self.state.tasks["j"]


DEFERRED, DEAD = Deferred(1, 30.0, BOOM, True), Dead(Reason.exhausted, 5, BOOM, 1)


@pytest.mark.parametrize(
    ("deliveries", "state"),
    [
        ([Completed(7)], "SUCCESS"),
        ([Completed(7), Duplicate()], "SUCCESS"),
        ([DEFERRED], "RETRY"),
        ([DEFERRED, Stale()], "RETRY"),
        ([DEFERRED, Completed(7)], "SUCCESS"),
        ([DEFERRED, DEAD], "FAILURE"),
        ([DEAD, Stale(dead=True)], "FAILURE"),
        ([Stale()], "RETRY"),
        ([Stale(dead=True)], "FAILURE"),
        ([Dead(Reason.expired, 1, BOOM, 1)], "REVOKED"),
        ([DEFERRED, Dead(Reason.revoked, 1, LOST, 1)], "REVOKED"),
    ],
)
def test_event_state_matches_database(deliveries: list[Outcome], state: str) -> None:
    job = Job()
    for outcome in deliveries:
        shown = job.delivered(outcome)
    assert shown.state == state
    if any(isinstance(outcome, (Dead, Deferred)) for outcome in deliveries):
        assert shown.exception == "ValueError('boom')", "an event without an error keeps the previous one"
    if state == "SUCCESS":
        assert shown.result == "7", "a duplicate leaves the first run's"


@pytest.mark.parametrize("dead", [DEAD, Dead(Reason.expired, 1, BOOM, 1), Dead(Reason.revoked, 1, LOST, 1)])
def test_replay_resets_event_state(dead: Dead) -> None:
    for outcome, state in ((DEFERRED, "RETRY"), (Completed(7), "SUCCESS"), (DEAD, "FAILURE")):
        job = Job()
        job.delivered(dead)
        assert job.delivered(outcome, replay=True).state == state
    job.delivered(dead)
    job.emit(RETRIED)
    job.emit(MonitorEvent("task-received"))
    assert job.state.tasks["j"].state == "RECEIVED"


def test_retry_event_includes_next_attempt_time() -> None:
    reported_eta = monitor_event(DEFERRED, None, "", 0.0).fields["eta"]
    assert abs(datetime.fromisoformat(reported_eta) - datetime.now(UTC) - timedelta(seconds=30)) < timedelta(seconds=20)
    assert monitor_event(Deferred(1, 1e15, BOOM, True), None, "", 0.0).fields["eta"] is None


def test_error_without_message_is_reported() -> None:
    class Mute(Exception):
        def __repr__(self) -> str:
            raise RuntimeError

    assert monitor_event(DEAD, Mute(), "", 0.0).fields["exception"] == "ValueError"
    assert len(monitor_event(DEAD, ValueError("x" * 5000), "", 0.0).fields["exception"].encode()) <= 1024


def test_events_of_one_moment_are_written_once(monkeypatch: pytest.MonkeyPatch) -> None:
    timers: list[float] = []
    consumer: Any = Consumer.__new__(Consumer)
    consumer._events_due, consumer.event_dispatcher = 0.0, SimpleNamespace()
    consumer.hub = SimpleNamespace(call_later=lambda seconds, flush: timers.append(seconds))
    now = iter([100.0, 100.0, 100.0 + EVENTS_WAIT / 2, 100.0 + 2 * EVENTS_WAIT])
    monkeypatch.setattr("harness.worker.consumer.time", SimpleNamespace(monotonic=lambda: next(now)))
    for _ in range(4):
        consumer.on_send_event_buffered()
    assert timers == [EVENTS_WAIT, EVENTS_WAIT], "the last one comes later: the first timer may have been lost"
