"""The overview's activity: queues, workers with their running jobs, and throughput."""

from __future__ import annotations

from typing import Any

from harness.ops.console.format import BARS
from harness.ops.console.view import View


def build_activity(view: View) -> dict[str, Any]:
    """Return the template's model. Service-wide figures are None for a user who cannot see every job."""
    system = view.reader.system
    model: dict[str, Any] = {"workers": view.reader.fleet.find(), "running": view.reader.running.find(with_silent=True)}
    if not view.reader.sees_everything:
        return model | {"queues": None, "throughput": None}
    return model | {"queues": system.queue_states(system.workers()), "throughput": system.throughput(BARS)}
