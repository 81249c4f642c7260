"""Run a bundle in a pool process: each job takes the same steps as a single delivery."""

import pickle
import sys
import time
from collections.abc import Sequence
from typing import Any

from billiard import current_process
from billiard.pool import EX_RECYCLE

from harness.delivery.leases import HANDOVER
from harness.features.bundles.progress import BundleProgress
from harness.features.bundles.shared_transaction import run_shared
from harness.worker.pool.child import JobCall, Reply, load_job, run_job

#: Seconds after a bundle's start within which its jobs may start. Its time limits are extended by this much.
START_WINDOW = 0.25


class TaskQuota:
    """The number of tasks this pool process may still start after the current one.

    It makes `worker_max_tasks_per_child` count jobs. The pool itself counts a whole bundle as one task.
    """

    remaining = sys.maxsize

    def install(self, **_: Any) -> None:
        """Exit this pool process once the quota is used up. Call before its work loop starts.

        billiard has no hook between two tasks, so this wraps the function that waits for the next one.
        """
        worker: Any = getattr(current_process(), "_target", None)
        if not getattr(worker, "maxtasks", None):
            return
        self.remaining = worker.maxtasks
        wait = worker.wait_for_job

        def wait_for_job() -> Any:
            if self.remaining <= 0:
                sys.exit(EX_RECYCLE)
            if task := wait():
                self.remaining -= 1
            return task

        worker.wait_for_job = wait_for_job


QUOTA = TaskQuota()


def run_bundle(calls: Sequence[JobCall], slot: int, shared: bool) -> tuple[int, list[bytes], float]:
    """Run jobs in order, until the start window closes or the parent stops the bundle.

    Args:
        calls: The arguments of `trace_job` for each job.
        slot: The bundle's `BundleProgress` slot.
        shared: Whether the jobs ask to share a transaction (`together=` or `Batch`).

    Returns:
        `(0, replies, seconds)`, the shape Celery's pool expects.
        Each reply is a pickled `(position, job ID, packed Reply, seconds, whether slots are kept for the next job)`.
        The parent reschedules the jobs that have none.
    """
    started = time.monotonic()
    progress = BundleProgress(slot)
    calls = calls[: QUOTA.remaining + 1]
    deadline = started + START_WINDOW
    replies: dict[int, bytes] = {}

    def publish(position: int, reply: Reply, seconds: float) -> bool:
        """Return False if the parent can only learn of this reply from the bundle's result."""
        keeps_slots = HANDOVER.previous is not None
        replies[position] = pickle.dumps((position, calls[position][1], reply.pack(), seconds, keeps_slots))
        return reply.outcome != "unrecorded" and progress.publish(replies[position])

    published = True
    for result in run_shared(calls, progress, deadline) if shared else ():
        published &= publish(*result)
    # Loading a decoded body has no side effects, and is much faster in one loop than between database calls.
    loading = time.monotonic()
    jobs = {position: call[-1] and load_job(*call) for position, call in enumerate(calls) if position not in replies}
    began = time.monotonic()
    load_seconds = (began - loading) / max(1, len(jobs))
    try:
        for position in [*jobs]:
            if not published or began > deadline or not progress.reserve(position + 1):
                break
            progress.set_running(position)
            name, _, _, received, _ = call = calls[position]
            HANDOVER.is_expected = position + 1 in jobs and calls[position + 1][0] == name
            reply = run_job(jobs.pop(position) or load_job(*call), name, received)
            if not HANDOVER.is_expected:
                HANDOVER.release()
            ended = time.monotonic()
            published = publish(position, reply, ended - began + load_seconds)
            began = ended
    finally:
        HANDOVER.is_expected = False
        HANDOVER.release()
    QUOTA.remaining -= max(0, len(replies) - 1)
    return 0, [*replies.values()], time.monotonic() - started
