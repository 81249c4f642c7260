"""Report a worker's running jobs and totals to the console.

The worker's main process counts in memory and takes a snapshot every two seconds. A thread writes the snapshot to
PostgreSQL, so a job never waits for a report and a success still writes only its fence.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import uuid
from collections import Counter
from collections.abc import Collection
from typing import Any

from harness.brokers.messages import TENANT, get_recorded_queue
from harness.core.text import bounded
from harness.core.totals import TASK_TOTALS
from harness.db.native_threads import call_blocking
from harness.runtime import Runtime
from harness.store.activity import MAX_LISTED, Activity
from harness.store.heartbeats import EVERY
from harness.store.outdated_workers import ENFORCES
from harness.worker.queues import get_wait

log = logging.getLogger("harness")

#: Seconds between reports of a busy worker.
REPORT_EVERY = 5.0
#: Seconds for which an observed queue wait is reported.
WAIT_TTL = 60.0


class WorkerActivity:
    """The activity of this process's worker."""

    def __init__(self) -> None:
        self._snapshot = ""
        self._totals: Counter[str] = Counter()
        self._waits: dict[str, tuple[float, float]] = {}
        self._lock = threading.Lock()
        self._run, self._reported, self._reported_at = "", "", 0.0

    def open(self) -> None:
        """Start a new run with zero totals."""
        self._snapshot, self._run = "", uuid.uuid4().hex
        self._totals.clear()
        TASK_TOTALS.clear()

    def count(self, outcome: str, message: Any, wait: float | None) -> None:
        """Count a finished delivery. `wait` is the number of seconds that `message` spent in its queue."""
        with self._lock:
            self._totals[outcome] += 1
        self._observe(message, wait)

    def _observe(self, message: Any, wait: float | None) -> None:
        if wait is not None:
            self._waits[(message.delivery_info or {}).get("routing_key") or ""] = (wait, time.time())

    def publish(self, worker: Any, active: Collection[Any]) -> None:
        """Take a snapshot. `active` holds Celery's active requests."""
        if not self._run:
            return
        now, running = time.time(), []
        for request in sorted(active, key=lambda each: getattr(each, "time_start", None) or now)[:MAX_LISTED]:
            headers, started = request.message.headers or {}, getattr(request, "time_start", None) or now
            texts = {"job_id": request.id, "task": request.name, "tenant": headers.get(TENANT)}
            texts["queue"] = get_recorded_queue(request.message) or request.delivery_info.get("routing_key")
            running.append(
                {name: value and bounded(str(value), 255) for name, value in texts.items()} | {"started": started}
            )
            if now - started < 5:
                self._observe(request.message, get_wait(headers, started))
        self._waits = {queue: seen for queue, seen in self._waits.copy().items() if now - seen[1] < WAIT_TTL}
        queues = [*worker.app.amqp.queues.consume_from.values()][:MAX_LISTED]
        waits = {each.name: self._waits.get(each.name) or self._waits.get(each.routing_key) for each in queues}
        status = {
            "run": self._run,
            "name": worker.hostname,
            "concurrency": getattr(worker.pool, "num_processes", None) or worker.concurrency,
            "max_concurrency": getattr(worker, "max_concurrency", None),
            "busy": len(active),
            ENFORCES: ["unique", "limits"],
            "running": running,
            "queues": {name: seen and seen[0] for name, seen in waits.items()},
            "completed": self._totals["completed"],
            "retried": self._totals["retried"],
            "tasks": TASK_TOTALS.snapshot(),
        }
        self._snapshot = json.dumps(status)

    def report(self, harness: Runtime) -> None:
        """Write the latest snapshot if it has changed or a heartbeat is due. Does nothing outside a worker."""
        data = self._snapshot
        if not data or (data == self._reported and time.monotonic() - self._reported_at < EVERY):
            return
        activity = Activity(harness.settings.schema_name)
        # All workers add to the same rows, so one that froze before its COMMIT would block the others.
        with harness.shared.acquire() as database, database.autocommit("activity") as sql:
            if activity.exists(session := sql.get_session()):
                activity.report(session, harness.settings.service, json.loads(data))
        self._reported, self._reported_at = data, time.monotonic()


ACTIVITY = WorkerActivity()


def keep_reporting(harness: Runtime, stop: threading.Event) -> None:
    """Report the worker's activity until `stop` is set."""
    while not stop.wait(REPORT_EVERY):
        try:
            call_blocking(lambda: ACTIVITY.report(harness))
        except Exception as error:
            log.debug("Could not report the worker's activity: %r", error)
