"""Settle a plain task that cannot be handed to the pool, such as one whose arguments cannot be pickled.

Celery lets the error escape into its event loop. That stops the worker, or else leaks the task's slot.
"""

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.exceptions import InvalidTaskError
from celery.worker import state as worker_state
from celery.worker.consumer import Consumer
from celery.worker.request import Request

from harness.failures.failure import Kind
from harness.worker.pool.recorder import has_slots
from harness.worker.request import JobRequest
from harness.worker.tracked import Tracked

log = logging.getLogger("harness")


def settle_rejected_tasks(worker: Any, process: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a stage that passes a task to `process`, and fails it if that raises."""
    return partial(_process, worker, process)


def _process(worker: Any, process: Callable[[Any], None], request: Request) -> None:
    try:
        if isinstance(request, Request) and not isinstance(request, JobRequest):
            _check_request(worker, request)
        process(request)
    except Exception as error:
        # The solo pool runs the task inside this call, so the error may come from a task that has ended.
        is_pending = isinstance(request, Request) and request in worker_state.reserved_requests
        consumer = worker.consumer
        if not is_pending or isinstance(error, consumer.connection_errors + consumer.channel_errors):
            raise
        if has_slots(consumer):
            _free_slot(worker, request)
        _fail(consumer, request, error)


def _check_request(worker: Any, request: Request) -> None:
    """Raise the errors that Celery would report as a success, or raise later in the event loop."""
    if not hasattr(request.kwargs, "items"):
        raise InvalidTaskError("The task's keyword arguments are not a mapping.")
    if not has_slots(worker.consumer):  # only the prefork pool's timer runs in the event loop
        return
    hard, soft = request.time_limits
    hard = hard or request.task.time_limit
    soft = soft or request.task.soft_time_limit
    if math.isnan(float(hard - soft if hard and soft else hard or soft or 0)):
        raise ValueError(f"The time limits must be numbers, got {request.time_limits!r}.")


def _free_slot(worker: Any, request: Request) -> None:
    """Forget the result that the prefork pool has created for a task that it never sent."""
    for result in [*worker.pool._pool._cache.values()]:
        if result.correlation_id == request.id and not hasattr(result, "_payload"):
            result.discard()
    # Releasing starts the next task. Doing so from here would recurse through a run of such messages.
    worker.hub.call_soon(worker._quick_release)


def _fail(consumer: Consumer, request: Request, error: Exception) -> None:
    """Leave a dead letter. A tracked task's request writes its own, and a custom consumer writes none."""
    if hasattr(consumer, "record") and not isinstance(request, Tracked):
        worker_state.task_ready(request)
        consumer.record(request.message, Kind.undecodable, error)
        return
    try:
        request.on_failure(ExceptionInfo())
    except Exception:
        log.exception("Could not report the failure of task %s[%s].", request.name, request.id)
    request.acknowledge()
