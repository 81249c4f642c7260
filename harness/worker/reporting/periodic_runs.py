"""Remember the latest run of each entry of the beat schedule, for the worker's reports."""

import time
from collections.abc import Mapping
from typing import Any

lazy from celery.worker.request import Request

from harness.arguments.message import count_retries, job_key
from harness.core.text import bounded
from harness.db.native_threads import NativeLock
from harness.outcomes.totals import BEAT_ENTRY, RUN_NOW
from harness.worker.reporting.runs import FinishedRun

#: Maximum number of entries. The one that ran longest ago is forgotten.
MAX_ENTRIES = 200
#: The outcome of a run that has yet to finish, or whose task is not tracked.
RECEIVED = "received"


class PeriodicRuns:
    """By entry: the `job_id`, `outcome` and time (`at`) of its latest run, and when beat last `sent` one."""

    def __init__(self) -> None:
        self._runs: dict[str, dict[str, Any]] = {}
        self._lock = NativeLock()

    def receive(self, request: Request) -> None:
        """Note the arrival of a task, unless it is a retry."""
        headers = request.request_dict
        if BEAT_ENTRY in headers and not count_retries(headers):
            sent = {} if RUN_NOW in headers else {"sent": time.time()}
            self._update(headers, request.id, outcome=RECEIVED, at=time.time(), **sent)

    def finish(self, run: FinishedRun) -> None:
        """Note the outcome of a job or a tracked task."""
        if BEAT_ENTRY in run.headers:
            self._update(run.headers, run.id, outcome=str(run.outcome), at=run.finished)

    def read(self) -> dict[str, dict[str, Any]]:
        """Return a copy."""
        with self._lock:
            return dict(self._runs)

    def _update(self, headers: Mapping[str, Any], task_id: Any, **facts: Any) -> None:
        name = bounded(str(headers[BEAT_ENTRY]), 255)
        with self._lock:
            self._runs[name] = self._runs.pop(name, {}) | facts | {"job_id": job_key(task_id, b"")}
            if len(self._runs) > MAX_ENTRIES:
                del self._runs[next(iter(self._runs))]
