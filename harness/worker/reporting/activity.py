"""Report a worker's unfinished tasks and totals to the console.

The worker's main process counts in memory and takes a snapshot every two seconds. A thread writes the snapshot to
PostgreSQL, so a job never waits for a report and a success still writes only its fence.
"""

import json
import logging
import platform
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import lru_cache
from importlib import import_module
from typing import Any, Literal, NamedTuple

import celery
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu import Message as KombuMessage

from harness.brokers.messages import TENANT, get_recorded_queue
from harness.brokers.workflows import get_payload
from harness.core.text import bounded
from harness.core.tracers import untraced
from harness.db.native_threads import call_blocking
from harness.delivery.last_progress import LAST_PROGRESS
from harness.outcomes.counts import RunCounts
from harness.outcomes.totals import BEAT_ENTRY, TASK_TOTALS
from harness.runtime import Runtime, is_job
from harness.store.monitoring.activity import MAX_LISTED, Activity
from harness.store.monitoring.heartbeats import EVERY
from harness.worker.extensions import get_extensions
from harness.worker.reporting.periodic_runs import PeriodicRuns
from harness.worker.reporting.queues import get_wait
from harness.worker.reporting.runs import FinishedRun, RunOutcome
from harness.worker.reporting.unfinished import HeldTasks, ListedTasks, describe_message
from harness.worker.request import get_task_name, is_requested, read_message
from harness.worker.tracked import Tracked

log = logging.getLogger("harness")

#: Seconds between reports of a busy worker.
REPORT_EVERY = 5.0
#: Seconds for which an observed queue wait is reported.
WAIT_TTL = 60.0
#: Seconds without an event loop or a broker connection after which a worker reports that it has stopped consuming.
STALLED_AFTER = 60.0
#: How each outcome is counted. A run that is revoked after its start has failed too.
COUNTED_AS: dict[RunOutcome, Literal["completed", "retried", "failed"]] = {
    RunOutcome.completed: "completed",
    RunOutcome.retried: "retried",
    RunOutcome.failed: "failed",
    RunOutcome.swallowed: "failed",
}
VERSIONS = {
    "harness": import_module("harness").__version__,
    "celery": celery.__version__,
    "python": platform.python_version(),
}


class _Snapshot(NamedTuple):
    """A status, and the requests in each state. The reporting thread describes those, to spare the event loop."""

    status: dict[str, Any]
    tasks: dict[str, ListedTasks]


class WorkerActivity:
    """The activity of this process's worker."""

    def __init__(self) -> None:
        self.held = HeldTasks()
        self._periodic = PeriodicRuns()
        self._snapshot: _Snapshot | None = None
        self._started = 0.0
        #: What was last reported of each listed request.
        self._described: dict[Any, dict[str, Any]] = {}
        self._totals: Counter[str] = Counter()
        self._waits: dict[str, tuple[float, float]] = {}
        self._lock = threading.Lock()
        self._run = ""
        self._reported = ""
        self._reported_at = 0.0
        self._consuming_at = 0.0
        #: The number of the latest report, and its counts until PostgreSQL has confirmed them.
        self._number = 0
        self._unconfirmed: dict[tuple[int, str, str], RunCounts] = {}

    def open(self) -> None:
        """Start a new run with zero totals."""
        self._snapshot = None
        self._started = time.time()
        self._periodic = PeriodicRuns()
        self._run = uuid.uuid4().hex
        self.record_consuming()
        self._totals.clear()
        self._unconfirmed = {}
        TASK_TOTALS.clear()

    def record_consuming(self) -> None:
        """Note that the worker is able to receive messages."""
        self._consuming_at = time.monotonic()

    def receive(self, request: Request, **_: Any) -> None:
        """Note a task that has arrived. This is a receiver of `task_received`."""
        self.held.add(request)
        self._periodic.receive(request)

    def count(self, run: FinishedRun) -> None:
        """Count a finished run."""
        self._periodic.finish(run)
        if run.outcome is RunOutcome.ignored or (run.error and run.error.is_expected):
            TASK_TOTALS.add_entry(run.task, run.headers)
        was_terminated = run.outcome is RunOutcome.revoked and run.started is not None
        if not self._run or (outcome := "failed" if was_terminated else COUNTED_AS.get(run.outcome)) is None:
            return
        has_returned = run.outcome in (RunOutcome.completed, RunOutcome.swallowed)
        seconds = run.duration if has_returned else None
        headers = run.headers if has_returned else {}
        TASK_TOTALS.add(_clean(run.task), outcome, seconds, headers, queue=_clean(run.queue), wait=run.wait)
        if run.is_job:
            with self._lock:
                self._totals[outcome] += 1
        if run.started is not None:
            self._observe(run.request.message, run.started)

    def _observe(self, message: KombuMessage, started: float) -> None:
        delivery = message.delivery_info or {}
        wait = get_wait(message.headers or {}, started, redelivered=bool(delivery.get("redelivered")))
        if wait is not None:
            self._waits[delivery.get("routing_key") or ""] = (wait, time.time())

    def publish(self, worker: Any, active: Collection[Any], reserved: int = 0) -> None:
        """Take a snapshot. `active` holds Celery's active requests, and `reserved` counts those that wait."""
        if not self._run:
            return
        now = time.time()
        running = []
        listed = _select_listed(active, now)
        for request, started, progressed in listed:
            headers = request.message.headers or {}
            texts = {"job_id": request.id, "task": get_task_name(request), "tenant": headers.get(TENANT)}
            texts["queue"] = get_recorded_queue(request.message) or request.delivery_info.get("routing_key")
            texts |= {"entry": headers[BEAT_ENTRY]} if BEAT_ENTRY in headers else {}
            times = {"started": started}
            if is_job(request.task) or isinstance(request, Tracked):
                times["progressed"] = progressed
            if isinstance(request, Tracked) and request.has_row:
                times["has_row"] = True
            running.append({name: value and bounded(str(value), 255) for name, value in texts.items()} | times)
            if now - started < 5:
                self._observe(request.message, started)
        self._waits = {queue: seen for queue, seen in self._waits.copy().items() if now - seen[1] < WAIT_TTL}
        queues = [*worker.app.amqp.queues.consume_from.values()][:MAX_LISTED]
        waits = {each.name: self._waits.get(each.name) or self._waits.get(each.routing_key) for each in queues}
        consumer = getattr(worker, "consumer", None)
        status = {
            "run": self._run,
            "name": worker.hostname,
            "concurrency": getattr(worker.pool, "num_processes", None) or worker.concurrency,
            "max_concurrency": getattr(worker, "max_concurrency", None),
            "pool": type(worker.pool).__module__.rpartition(".")[2],
            "busy": len(active),
            "reserved": reserved,
            "running": running,
            "queues": {name: seen and seen[0] for name, seen in waits.items()},
            "completed": self._totals["completed"],
            "retried": self._totals["retried"],
            "started": self._started,
            "versions": VERSIONS,
            "is_drained": getattr(consumer, "is_drained", False),
        }
        tasks = self.held.read(consumer, active, reserved)
        tasks["running"] = ListedTasks(len(active), [each for each, _, _ in listed])
        self._snapshot = _Snapshot(status, tasks)

    def report(self, harness: Runtime, *, is_last: bool = False) -> None:
        """Write the latest snapshot and the new counts if anything has changed or a heartbeat is due.

        The last report tells a clean shutdown from a worker that has stopped responding. Does nothing outside a worker.
        """
        if (snapshot := self._snapshot) is None:
            return
        status = snapshot.status | {"periodic": self._periodic.read(), "unfinished": self._describe(harness, snapshot)}
        status["is_stopping"] = is_requested(worker_state.should_stop)
        if is_last:
            status |= {"running": [], "busy": 0, "unfinished": {}, "is_stopped": True}
        data = json.dumps(status)
        if time.monotonic() - self._consuming_at > STALLED_AFTER:
            status["is_stalled"] = True
        if self._unconfirmed:  # under the same number, in case the first attempt has committed
            self._write(harness, status)
        self._unconfirmed = TASK_TOTALS.take_counts()
        is_due = data != self._reported or time.monotonic() - self._reported_at >= EVERY
        if self._unconfirmed or is_due:
            self._number += 1
            self._write(harness, status)
            self._reported = data
            self._reported_at = time.monotonic()

    def _describe(self, harness: Runtime, snapshot: _Snapshot) -> dict[str, Any]:
        """Return each state's `total` and its listed `tasks`."""
        known = self._described
        listed = [request for held in snapshot.tasks.values() for request in held.requests]
        self._described = {request: known.get(request) or _describe_request(harness, request) for request in listed}
        return {
            state: {"total": total, "tasks": [*filter(None, map(self._described.get, requests))]}
            for state, (total, requests) in snapshot.tasks.items()
        }

    def _write(self, harness: Runtime, status: dict[str, Any]) -> None:
        activity = Activity(harness.settings.schema_name)
        # All workers add to the same rows, so one that froze before its COMMIT would block the others.
        with harness.shared.acquire() as database, database.autocommit("activity") as sql:
            if activity.exists(session := sql.get_session()):
                activity.report(session, harness.settings.service, status | {"number": self._number}, self._unconfirmed)
        self._unconfirmed = {}


ACTIVITY = WorkerActivity()


@lru_cache(maxsize=2048)
def _clean(name: str) -> str:
    return bounded(name, 255)


def _describe_request(harness: Runtime, request: Request) -> dict[str, Any]:
    """Describe a request, with arguments only if the history would record its run."""
    try:
        is_recorded = isinstance(request, Tracked) or is_job(request.task)
        message = read_message(request).message
        message = replace(message, headers=message.headers | {"id": request.id, "task": request.task.name})
        read_arguments = get_extensions(harness).read_arguments if is_recorded else None
        return describe_message(message, get_payload(request.message), read_arguments)
    except Exception as error:  # a custom strategy may reserve any object
        log.debug("Could not describe a task for the worker's report: %s", type(error).__name__)
        return {}


def _select_listed(active: Collection[Any], now: float) -> list[tuple[Any, float, float]]:
    """Return the requests to report, oldest first, with the times of their start and of their last progress.

    Each task's idlest run comes first, so that the healthy runs of a large pool cannot hide a hung one.
    """
    LAST_PROGRESS.keep_only({request.id for request in active})
    runs = []
    for request in active:
        started = getattr(request, "time_start", None) or now
        runs.append((request, started, max(started, LAST_PROGRESS.get(request.id, getattr(request, "worker_pid", 0)))))
    idlest = {get_task_name(request): request for request, _, _ in sorted(runs, key=lambda run: -run[2])}
    runs.sort(key=lambda run: (idlest[get_task_name(run[0])] is not run[0], run[1]))
    return sorted(runs[:MAX_LISTED], key=lambda run: run[1])


def _save_successes(harness: Runtime) -> None:
    successes = TASK_TOTALS.take_successes()
    is_saved = False
    if not (successes.longest or successes.entries or successes.runs):
        return
    try:
        with harness.shared.acquire() as database, database.autocommit("activity") as sql:
            activity = Activity(harness.settings.schema_name)
            is_saved = activity.save_successes(sql.get_session(), harness.settings.service, successes)
    finally:
        if not is_saved:
            TASK_TOTALS.put_back(successes)


@untraced()
def keep_reporting(harness: Runtime, stop: threading.Event, refresh: Callable[[], None]) -> None:
    """Call `refresh` and report the worker's activity until `stop` is set. Then store what is left."""
    is_stopping = False
    delay = 0.0  # until the first report, nothing shows that the worker reads its queues
    while not is_stopping:
        is_stopping = stop.wait(delay)
        delay = REPORT_EVERY
        try:
            if not is_stopping:
                refresh()
                call_blocking(lambda: ACTIVITY.report(harness))
            call_blocking(lambda: _save_successes(harness))
            if is_stopping:
                call_blocking(lambda: ACTIVITY.report(harness, is_last=True))
        except Exception as error:
            log.debug("Could not report the worker's activity: %r", error)
