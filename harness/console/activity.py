"""The overview's live section: queues, workers with their running jobs, and throughput."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from harness.admin.queues import QueueStats
from harness.console.format import BARS, format_duration
from harness.console.view import View


def build_activity(view: View) -> dict[str, Any]:
    """Return the template's model. Service-wide figures are None for a user who cannot see every job."""
    reader, workers = view.reader, view.reader.system.workers()
    running = [
        job | {"worker": worker["name"], "started": datetime.fromtimestamp(job["started"], UTC)}
        for worker in workers
        for job in worker["running"]
    ]
    model: dict[str, Any] = {"workers": workers, "running": running, "queues": None, "throughput": None}
    if reader.sees_everything:
        stats = reader.system.queues({name for worker in workers for name in worker["queues"]})
        model["queues"] = [describe_queue(each, workers) for each in stats]
        model |= {"throughput": reader.system.throughput(BARS)}
    return model


def describe_queue(queue: QueueStats, workers: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a queue's row in the overview."""
    waits = [worker["queues"][queue.name] for worker in workers if queue.name in worker["queues"]]
    latency = queue.oldest
    if latency is None:  # RabbitMQ cannot show its oldest message, so use the wait of the latest job started
        latency = max((wait for wait in waits if wait is not None), default=None)
    shown = "–" if latency is None else format_duration(latency)
    return {"name": queue.name, "depth": queue.depth, "latency": shown, "workers": len(waits)}
