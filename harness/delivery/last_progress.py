"""Tell a worker's main process when each run last made progress, without a query."""

import mmap
import os
import time
from collections.abc import Collection

#: The number of process IDs that shared memory tells apart. Only the pages in use are allocated.
_SLOTS = 32_768
MEMORY_BYTES = _SLOTS * 8


class LastProgress:
    """The time of each run's latest `job.progress()`, checkpoint or `once()`. Does nothing outside a worker.

    A pool process runs one job at a time, and writes to its slot of shared memory. Threads and greenlets use a dict.
    """

    def __init__(self) -> None:
        self._main_pid = 0
        self._by_pid: memoryview[float] | None = None
        self._by_job: dict[str, float] = {}

    def open(self, memory: mmap.mmap, main_pid: int) -> None:
        """Start recording in `MEMORY_BYTES` of memory that the main process shares with its pool."""
        self._main_pid = main_pid
        self._by_pid = memoryview(memory).cast("d")

    def note(self, job_id: str) -> None:
        """Record that the calling run has made progress."""
        if (pid := os.getpid()) == self._main_pid:
            self._by_job[job_id] = time.time()
        elif self._by_pid is not None:
            self._by_pid[pid % _SLOTS] = time.time()

    def get(self, job_id: str, pid: int | None) -> float:
        """Return a run's timestamp, or 0. It may be left from an earlier run in the process `pid`."""
        return self._by_job.get(job_id) or (self._by_pid[pid % _SLOTS] if pid and self._by_pid is not None else 0.0)

    def keep_only(self, job_ids: Collection[str]) -> None:
        """Forget the runs that have ended."""
        for job_id in self._by_job.copy().keys() - job_ids:
            self._by_job.pop(job_id, None)


LAST_PROGRESS = LastProgress()
