"""Hold a paused plain task: move its message to the outbox, where the relay keeps it until the pause ends.

As for a job, a pool process writes the row and the parent acknowledges the message once that is committed.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from celery import current_app
from celery.worker.request import Request
from celery.worker.state import task_ready, task_reserved

from harness.brokers import quorum
from harness.brokers.capture import Captured
from harness.brokers.messages import REPLAY, TENANT, BrokerMessage, get_job_id, get_priority, header_string
from harness.brokers.outbox import with_route
from harness.brokers.properties import select_resent
from harness.core.ids import uuid7
from harness.core.text import bounded
from harness.delivery.waits import PAUSE_DELAY
from harness.runtime import Runtime
from harness.schema.tables import outbox_service
from harness.store.fence import Key
from harness.store.inbox import Arrival, outside_consumer
from harness.worker.pauses import KNOWN
from harness.worker.pool.child import Reply
from harness.worker.pool.pool_errors import run_guarded
from harness.worker.pool.recorder import RETRY_AFTER
from harness.worker.request import JobRequest, read_message
from harness.worker.tracked import Tracked

log = logging.getLogger("harness")


def hold_paused_tasks(worker: Any, process: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a stage that diverts paused tasks from `process`, so that prefetched and scheduled ones wait too."""

    def process_unless_paused(request: Request) -> None:
        if KNOWN and _is_paused(request) and not request.revoked():
            _Hold(worker, request).submit()
        else:
            process(request)

    return process_unless_paused


def _is_paused(request: Request) -> bool:
    """Pauses of a tenant or a queue reach into the worker only for tasks that the application has chosen to track."""
    if isinstance(request, JobRequest) or not isinstance(request, Request):  # a custom strategy may pass anything
        return False
    return KNOWN.holds_task(request.type, read_message(request), by_name_only=not isinstance(request, Tracked))


class _Hold:
    """One attempt to store the message of `request`. It uses the pool slot that the task has acquired."""

    def __init__(self, worker: Any, request: Request) -> None:
        self.worker = worker
        self.request = request
        self._connection = worker.consumer.connection

    def submit(self) -> None:
        received = read_message(self.request)
        if hasattr(self.request, "was_held"):  # the last attempt may have committed without a reply
            received = replace(received, redelivered=True)
        self.request.was_held = True
        self.worker.pool.apply_async(
            run_guarded,
            args=(store_paused, self.request.type, received),
            callback=self._on_reply,
            error_callback=self._retry_later,
            correlation_id=self.request.id,
        )

    def _on_reply(self, result: Any, **_: Any) -> None:
        if isinstance(result, tuple) and getattr(result[1], "outcome", None) == "deferred":
            log.info("Task %s[%s] is paused.", self.request.type, self.request.id)
            task_ready(self.request)
            self.request.acknowledge()
        else:
            self._retry_later()

    def _retry_later(self, *_: Any, **__: Any) -> None:
        log.warning("Could not store the paused task %s[%s]; retrying.", self.request.type, self.request.id)
        task_ready(self.request)
        self.worker.timer.call_after(RETRY_AFTER, self._resubmit)

    def _resubmit(self) -> None:
        if self.worker.consumer.connection is self._connection:  # otherwise the broker redelivers it
            task_reserved(self.request)
            self.worker.consumer.on_task_request(self.request)


def store_paused(task: str, received: BrokerMessage) -> tuple[int, Reply, float]:
    """Write a paused task's message to the outbox, in a pool process. Returns the shape that Celery's pool expects."""
    harness = Runtime.of(current_app)
    store = harness.store
    service = harness.settings.service
    arrival = _build_arrival(service, bounded(task, 255), received)
    with harness.database.begin("hold_task", arrival.job_id) as session:
        while not store.inbox.add(session, arrival, delay=PAUSE_DELAY):
            stored = store.inbox.find(session, Key(arrival.job_id, arrival.consumer))
            if received.redelivered and stored is not None and _is_same_run(stored, arrival):
                break  # it was stored, but not acknowledged
            arrival = replace(arrival, job_id=uuid7())  # Celery does not deduplicate task IDs
    return 0, Reply("deferred"), 0.0


def _build_arrival(service: str, task: str, received: BrokerMessage) -> Arrival:
    message = received.message
    headers = {name: value for name, value in message.headers.items() if name not in quorum.COUNTERS}
    if REPLAY in received.marks:
        headers[REPLAY] = received.marks[REPLAY]
    if received.redelivered:
        headers["redelivered"] = True
    properties = select_resent(message.properties)
    message = replace(message, headers=headers, properties=properties | {"delivery_mode": 2})
    stored = with_route(Captured(task, message, "", message.queue, (), None))
    consumer = outside_consumer(service, f"held:{task}")
    tenant = header_string(headers.get(TENANT))
    job_id = get_job_id(received)
    priority = get_priority(message)
    return Arrival(outbox_service(service), consumer, task, job_id, stored, tenant=tenant, priority=priority)


def _is_same_run(stored: Any, arrival: Arrival) -> bool:
    one = stored.message
    other = arrival.message
    return bool(one.body == other.body and one.headers.get("retries") == other.headers.get("retries"))
