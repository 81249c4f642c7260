"""Count the tasks that a worker holds but has not started, and describe unfinished tasks for its reports."""

import heapq
import time
from collections.abc import Collection
from contextlib import suppress
from itertools import chain, count, islice
from typing import Any, NamedTuple

from celery.concurrency.solo import TaskPool as SoloPool
from celery.worker import state as worker_state
lazy from celery.worker.request import Request

from harness.arguments.message import Message, count_retries, job_key
from harness.brokers.messages import NO_TASK, SENT_AT, TENANT, header_string, parse_timestamp
from harness.brokers.workflows import read_workflow
from harness.core.text import bounded
from harness.db.native_threads import NativeLock
from harness.runtime import is_job
from harness.store.monitoring.activity import MAX_LISTED
from harness.worker.extensions import ReadArguments
from harness.worker.reporting.runs import read_queued_at

#: The arguments of a larger message are not read, and those with more characters are not reported.
MAX_BODY_BYTES = 20_000
MAX_ARGUMENTS_LENGTH = 1000


class ListedTasks(NamedTuple):
    """The number of tasks in one state, and the requests of the first."""

    total: int
    requests: list[Any]


class HeldTasks:
    """The tasks that wait in this worker. Celery's timer can only be read whole, so their ETAs are kept here too."""

    def __init__(self) -> None:
        self._heaps: dict[str, list[tuple[float, int, Any]]] = {"scheduled": [], "retrying": []}
        self._numbers = count()
        self._lock = NativeLock()

    def add(self, request: Request) -> None:
        """Note a received request, if it has to wait for its ETA."""
        if request.eta and not is_job(request.task):
            heap = self._heaps["retrying" if count_retries(request.request_dict) else "scheduled"]
            with self._lock, suppress(OverflowError, ValueError):  # Celery rejects such an ETA
                heapq.heappush(heap, (request.eta.timestamp(), next(self._numbers), request))

    def clear(self) -> None:
        """Forget every request. The broker delivers them again after a lost connection."""
        with self._lock:
            for heap in self._heaps.values():
                heap.clear()

    def read(self, consumer: Any, active: Collection[Any], reserved: int) -> dict[str, ListedTasks]:
        """Return the tasks by state. The cost does not depend on their number, except once for each that is due."""
        now = time.time()
        if isinstance(getattr(consumer, "pool", None), SoloPool):  # its timer does not fire while a task runs
            now = min((each.time_start or now for each in active), default=now)
        held = {state: self._read_soonest(heap, now) for state, heap in self._heaps.items()}
        limited = [bucket.contents for bucket in [*getattr(consumer, "task_buckets", {}).values()] if bucket]
        requests = chain(worker_state.reserved_requests, (request for each in limited for request, _ in each))
        running = set(active)
        first = []
        with suppress(RuntimeError):  # another thread has changed them
            first = [*islice((each for each in requests if each not in running), MAX_LISTED)]
        return held | {"prefetched": ListedTasks(reserved + sum(map(len, limited)), first)}

    def _read_soonest(self, heap: list[tuple[float, int, Any]], now: float) -> ListedTasks:
        with self._lock:
            while heap and heap[0][0] <= now:
                heapq.heappop(heap)
            soonest = [heapq.heappop(heap) for _ in range(min(len(heap), MAX_LISTED))]
            kept = [entry for entry in soonest if entry[2].id not in worker_state.revoked]
            for entry in kept:
                heapq.heappush(heap, entry)
            return ListedTasks(len(heap), [request for _, _, request in kept])


def describe_message(message: Message, payload: Any, read_arguments: ReadArguments | None) -> dict[str, Any]:
    """Return the facts about a task's message that are known, as JSON. `payload` is its decoded body."""
    headers = message.headers
    task = bounded(str(headers.get("task") or NO_TASK), 255)
    job_id, parent_id, root_id = (
        job_key(each, b"") if each else None for each in map(headers.get, ("id", "parent_id", "root_id"))
    )
    sent_at, eta = (parse_timestamp(headers.get(name)) for name in (SENT_AT, "eta"))
    facts = {
        "job_id": job_id,
        "task": task,
        "queue": message.queue,
        "tenant": header_string(headers.get(TENANT)),
        "attempt": count_retries(headers) + 1,
        "sent": sent_at.timestamp() if sent_at else read_queued_at(headers),
        "eta": eta and eta.timestamp(),
        "parent_id": None if parent_id == job_id else parent_id,
        "root_id": root_id,
        **read_workflow(headers, payload)._asdict(),
    }
    known = {name: value for name, value in facts.items() if value}
    arguments = read_arguments(task, message) if read_arguments and len(message.body) <= MAX_BODY_BYTES else None
    if arguments is not None:
        known["arguments"] = _shorten(arguments)
    return known


def _shorten(arguments: dict[str, Any]) -> dict[str, Any]:
    """Leave out the values that exceed the limit, the longest first."""
    kept = dict(arguments)
    left = MAX_ARGUMENTS_LENGTH
    for name, value in sorted(arguments.items(), key=lambda item: len(str(item))):
        left -= len(name) + len(str(value))
        if left < 0:
            kept[name] = "<omitted>"
    return kept
