"""Commit a plain task's early acknowledgement before the task runs, on `harness://`.

Celery acknowledges when the task has already started, and does not wait for the result.
"""

import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from celery import bootsteps
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.worker import state as worker_state
from celery.worker.components import Pool
from celery.worker.request import Request
from celery.worker.state import task_ready
from kombu import Message as KombuMessage

from harness.brokers.postgresql import is_postgresql
from harness.db.errors import DatabaseUnavailable
from harness.db.native_threads import call_blocking
from harness.worker.pool.prefork import feed_idle_processes
from harness.worker.pool.recorder import RETRY_AFTER, has_slots
from harness.worker.request import JobRequest, is_requested
from harness.worker.tracked import Tracked

log = logging.getLogger("harness")

#: The requests that hold a slot of the prefork pool while their acknowledgement is committed.
_pending: WeakSet[Any] = WeakSet()


def commit_early_acks(worker: Any, process: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a stage that passes a task to `process` once its early acknowledgement is committed."""
    return partial(_process, worker, process) if is_postgresql(worker.app.conf) else process


class SlotsStep(bootsteps.Step):
    """Have a process that exits free a slot only if one is missing.

    billiard frees a slot for each result, and another for each exit, so a recycled process adds one. With a broker, the
    extra tasks wait in the pool unacknowledged. Here a killed worker would lose them.
    """

    requires = (Pool,)

    def create(self, worker: Any) -> None:
        if isinstance(worker.pool, PreforkPool) and is_postgresql(worker.app.conf):
            worker.pool.Pool = _extend_pool(worker.pool.Pool)


def _extend_pool(base: Any) -> type:
    class CountingPool(base):  # type: ignore[misc]
        def _maintain_pool(self) -> None:
            exit_codes = self._join_exited_workers()
            self._repopulate_pool(exit_codes)
            # The exit code does not tell: a recycled process also loses the slot of a revoked task that was sent to it.
            for _ in exit_codes:
                taken = _count_pending_acks() + sum(not result.ready() for result in [*self._cache.values()])
                if taken + self._putlock.value < self._putlock.initial_value:
                    self._putlock.release()

    return CountingPool


def _count_pending_acks() -> int:
    """Count the tasks that have a slot but are not in the pool yet. A reconnect forgets both them and their slots."""
    return sum(request in worker_state.reserved_requests for request in [*_pending])


def _process(worker: Any, process: Callable[[Any], None], request: Request) -> None:
    message: Any = getattr(request, "message", None)
    is_early = message is not None and not isinstance(request, JobRequest) and not request.task.acks_late
    if not (is_early and message.channel.is_stored(message.delivery_tag)):
        process(request)
    elif has_slots(worker.consumer):  # the task keeps its slot in the meantime
        _attach_copy(request)
        _pending.add(request)
        message.channel.acknowledge_soon(message.delivery_tag, partial(_resume, worker, process, request))
    else:
        _process_in_this_process(process, request)


def _resume(worker: Any, process: Callable[[Any], None], request: Request, may_run: bool) -> None:
    _pending.discard(request)
    if may_run:
        process(request)
        feed_idle_processes(worker.pool, worker.hub)
    else:
        _drop(request)
        worker._quick_release()


def _process_in_this_process(process: Callable[[Any], None], request: Any) -> None:
    """Acknowledge in the task's own thread or greenlet, once it has one. These pools take any number of tasks."""
    accept = request.on_accepted
    # gevent prints the traceback of any other exception that ends a greenlet.
    skip: type[BaseException] = getattr(sys.modules.get("greenlet"), "GreenletExit", _Skipped)

    def on_accepted(*args: Any) -> None:
        del request.on_accepted
        _attach_copy(request)
        if not _acknowledge(request.message):
            _drop(request)
            raise skip
        accept(*args)

    request.on_accepted = on_accepted
    try:
        process(request)
    except skip:  # the solo pool, unless the task itself has raised it
        if request.time_start:
            raise


def _acknowledge(message: KombuMessage) -> bool:
    """Wait until the acknowledgement is committed, and return whether the task may run."""
    delay = 0.0
    while not (delay and is_requested(worker_state.should_stop)):
        with suppress(DatabaseUnavailable):
            if (may_run := call_blocking(partial(message.channel.acknowledge_now, message.delivery_tag))) is not None:
                return bool(may_run)
        time.sleep(delay)
        delay = RETRY_AFTER
    return False


def _drop(request: Request) -> None:
    """Forget a task. If its row is still this worker's, it is released."""
    log.warning("Task %s[%s] was not started, because this worker no longer has its message.", request.name, request.id)
    message = request.message
    task_ready(request)
    message.channel.release(message.delivery_tag)


def _attach_copy(request: Request) -> None:
    message = request.message
    if isinstance(request, Tracked):
        message.channel.attach_copy(message.delivery_tag, request.before_early_ack())


class _Skipped(BaseException):
    """Ends a pool's thread before it calls the task."""
