"""Let a worker resume promptly after it loses its RabbitMQ cluster node.

Celery reruns its consumer bootsteps on every reconnect, and two of them depend on the lost node. The instances are
adjusted rather than replaced, because an application's own steps may require Celery's classes.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from amqp.exceptions import ResourceLocked
from celery.worker.consumer import Consumer
from celery.worker.consumer.control import Control
from celery.worker.consumer.delayed_delivery import DelayedDelivery
from kombu.exceptions import InconsistencyError

log = logging.getLogger("harness")

#: Seconds between attempts to take over the remote control queue.
CONTROL_RETRY_INTERVAL = 10.0


def adjust_steps(consumer: Consumer) -> None:
    """Wrap the `start` of the consumer's affected bootsteps."""
    for step in consumer.steps:
        if isinstance(step, Control):
            step.start = partial(_start_control, step, step.start)
        elif isinstance(step, DelayedDelivery):
            step.start = partial(_start_delayed_delivery, step, step.start)  # type: ignore[method-assign]


def _start_control(step: Any, start: Callable[[Any], None], consumer: Consumer) -> None:
    """Consume without remote control while the previous connection's exclusive queue exists. Celery would exit."""
    connection = consumer.connection

    def retry() -> None:
        if consumer.connection is connection:
            _start_control(step, start, consumer)

    try:
        start(consumer)
    except ResourceLocked, InconsistencyError:
        if consumer.restart_count < 1:
            raise  # another worker has this name
        step.stop(consumer)
        log.warning("Remote control is unavailable until the broker releases the previous connection's control queue.")
        consumer.timer.call_after(CONTROL_RETRY_INTERVAL, consumer.call_soon_ack, (retry,))


def _start_delayed_delivery(step: Any, start: Callable[[Any], None], consumer: Consumer) -> None:
    """After a reconnect, declare only on the connected node. Celery retries each dead URL for about 17 seconds."""
    if consumer.restart_count < 1:
        start(consumer)
        return
    try:
        step._setup_delayed_delivery(consumer, consumer.connection.as_uri(include_password=True))
    except Exception as error:  # not fatal in Celery either
        log.warning("Could not set up delayed delivery: %r", error)
