"""When a supervisor stops a sidecar that has lost its lease."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from harness.store.monitoring.heartbeats import RECEIVER, RELAY
from harness.wiring import build_worker_extensions
from harness.worker.sidecars import supervisor
from harness.worker.sidecars.health import STARTUP


@pytest.mark.parametrize(
    ("role", "is_failing", "stays"), [(RECEIVER, True, True), (RECEIVER, False, False), (RELAY, True, False)]
)
def test_only_a_failing_receiver_runs_until_its_successor_has_started(monkeypatch, request, role, is_failing, stays):
    clock, kill = SimpleNamespace(monotonic=lambda: now), Mock()
    monkeypatch.setattr(supervisor, "time", clock)
    monkeypatch.setattr(supervisor, "os", SimpleNamespace(kill=kill))
    monkeypatch.setattr(supervisor, "_get_exit_code", lambda pid: None)
    monkeypatch.setattr(supervisor.Supervisor, "_start", lambda *_: 7)
    harness = Mock(settings=Mock(relay_poll=0.5, history=False))
    harness.worker_extensions = build_worker_extensions(harness)
    running = supervisor.Supervisor(harness, "celery@host", Mock())
    request.addfinalizer(running._pulses.close)

    def run_only(roles):
        running._pulses.write(json.dumps([7, not is_failing]).encode())
        running.run_only(roles)

    for now in (1000.0, 1001.0, 1100.0):  # noqa: B007
        run_only([role])
    now += 1
    run_only([])
    assert kill.called != stays
    now += STARTUP
    run_only([])
    assert kill.called
