"""Run a worker as on plain Celery, because the harness is turned off or has no database."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import Task, bootsteps
from kombu import Message as KombuMessage
lazy from celery.worker.consumer import Consumer

from harness.brokers.arguments import CALLS
from harness.brokers.messages import is_redis
from harness.brokers.postgresql import SCHEME, is_postgresql
from harness.brokers.quorum import DeliveryCountReset
from harness.core.errors import ConfigError, NoDatabase
from harness.jobs.activation import has_jobs
from harness.runtime import Runtime
from harness.worker.prefetch import unfreeze_prefetch

log = logging.getLogger("harness")

#: Seconds after which a job's message returns to its queue, at the latest.
RETURN_AFTER = 5.0
#: Seconds for which a worker on Redis stops polling, so that another can take the returned messages.
STAND_BACK = 0.5


def disable_if_unusable(harness: Runtime) -> None:
    """Turn the harness off if it has no PostgreSQL database, and nothing depends on one."""
    if is_postgresql(harness.app.conf) or has_jobs(harness.app):
        return
    with suppress(ConfigError):  # the startup checks report it
        try:
            _ = harness.database  # it does not connect
        except NoDatabase as error:
            harness.disable(str(error))


class DisabledStep(bootsteps.Step):
    """Take the place of the harness's bootsteps."""

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        harness = Runtime.of(worker.app)
        if is_postgresql(worker.app.conf):
            log.critical("%s:// needs the harness. %s", SCHEME, harness.disabled_reason)
            raise SystemExit("harness: the worker cannot start; see the CRITICAL line in its log")
        if has_jobs(harness.app):
            harness.define_builtin_jobs()  # Celery would discard their messages
            for name in CALLS:
                worker.app.tasks[name].Strategy = "harness.worker.consumer:disabled_map_strategy"
        log.warning("This worker does not track tasks or run jobs. %s", harness.disabled_reason)


def build_returning_strategy(task: Task, consumer: Consumer, find_queue: Callable[[Any], str]) -> Callable[..., None]:
    """Return a strategy that gives a job's messages back to the broker, for a worker that has the harness."""
    connection = consumer.connection
    renewer = DeliveryCountReset(task.app)
    has_warned = False
    lock = vars(consumer).setdefault("harness_return_lock", threading.Lock())  # shared by the strategies of all jobs

    def give_back(message: KombuMessage) -> None:
        if consumer.connection is not connection or not connection.connected:  # the broker takes it back itself
            return
        consumer.qos.decrement_eventually()
        if not hasattr(message, "raw_body"):  # kombu has decompressed the body
            message.raw_body = message.body
            message.headers.pop("compression", None)
            message.harness_queue = find_queue(message)
        log.info("Job %s[%s] returns to its queue.", task.name, message.headers.get("id"))
        if not renewer.renew(message, has_jobs=True):
            message.reject_log_error(log, consumer.connection_errors, requeue=True)

    def give_back_in_turn(message: KombuMessage) -> None:
        """On gevent, timers that are due together run concurrently, and would exhaust kombu's connection pool."""
        with lock:
            give_back(message)

    def give_back_to_redis(message: KombuMessage) -> None:
        """Redis hands a message straight to a blocked poll, which only workers without the harness have.

        They all return their messages at the same times on the clock, and any that receives one then stands back.
        """
        elapsed = time.time() % RETURN_AFTER
        if elapsed < STAND_BACK:
            give_back_in_turn(message)
            time.sleep(STAND_BACK - elapsed)
        else:
            consumer.timer.call_after(RETURN_AFTER - elapsed, give_back_in_turn, (message,))

    def on_message(message: KombuMessage, *_: Any) -> None:
        nonlocal has_warned
        if not has_warned:
            has_warned = True
            log.error("Job %s needs the harness, so its messages return to the queue. Route it elsewhere.", task.name)
        unfreeze_prefetch(consumer)
        consumer.qos.increment_eventually()  # the plain tasks behind it need not wait
        if is_redis(task.app.conf):
            give_back_to_redis(message)
        else:
            consumer.timer.call_after(RETURN_AFTER, consumer.call_soon, (give_back, message))

    return on_message
