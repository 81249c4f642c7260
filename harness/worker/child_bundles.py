"""Run a bundle in a pool process: a loop over `trace_job`, the function that runs a single delivery."""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterator, Sequence

from harness.worker.child import JobCall, Reply, trace_job
from harness.worker.progress import Progress
from harness.worker.recycling import QUOTA
from harness.worker.shared import run_shared

#: Seconds after a bundle's start within which its jobs may start. Its time limits are extended by this much.
START_WINDOW = 0.25


def run_bundle(calls: Sequence[JobCall], slot: int, shared: bool) -> tuple[int, list[bytes], float]:
    """Run jobs in order, until the start window closes or the parent stops the bundle.

    Args:
        calls: The arguments of `trace_job` for each job.
        slot: The bundle's `Progress` slot.
        shared: Whether the jobs ask to share a transaction (`together=` or `Batch`).

    Returns:
        `(0, replies, seconds)`, the shape Celery's pool expects. Each reply is a pickled `(position, Reply, seconds)`.
        The parent reschedules the jobs that have none.
    """
    started, progress = time.monotonic(), Progress(slot)
    calls, deadline = calls[: QUOTA.remaining + 1], started + START_WINDOW
    replies: list[bytes] = []

    def publish(position: int, reply: Reply, seconds: float) -> bool:
        replies.append(pickle.dumps((position, reply, seconds)))
        return reply.outcome != "unrecorded" and progress.publish(replies[-1])

    if shared:
        for result in run_shared(calls, progress, deadline):
            publish(*result)
    if not replies:
        for result in _run_each(calls, progress, deadline):
            if not publish(*result):
                break
    QUOTA.remaining -= max(0, len(replies) - 1)
    return 0, replies, time.monotonic() - started


def _run_each(calls: Sequence[JobCall], progress: Progress, deadline: float) -> Iterator[tuple[int, Reply, float]]:
    for position, call in enumerate(calls):
        if time.monotonic() > deadline or not progress.claim(position + 1):
            return
        progress.set_running(position)
        _, reply, seconds = trace_job(*call)
        yield position, reply, seconds
