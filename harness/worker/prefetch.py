"""Make a change of the prefetch count take effect on RabbitMQ 4 and on quorum queues.

There, a consumer keeps the count with which it subscribed. Celery raises the count for each message that it holds back,
such as one with an ETA, so a few of those would stop the worker. A new subscription has a whole count again, and the
messages of the cancelled one can still be acknowledged.
"""

from typing import Any

from celery.worker import state as worker_state
from kombu.common import QoS

#: The highest count that AMQP can express.
MAX_COUNT = 0xFFFF


class ResubscribingQoS(QoS):
    """Subscribe again when the count has changed, or when held messages have taken the place of runnable ones."""

    consumer: Any
    #: The count of the current subscriptions.
    subscribed: int
    #: What bundles have added to the configured count.
    extra = 0
    #: Whether the current subscriptions have delivered a message that the worker holds back.
    _is_clogged = False

    def increment_eventually(self, n: int = 1) -> Any:
        self._is_clogged = True
        self.prev = None  # the loop calls `set` while this differs from the value
        return super().increment_eventually(n)

    def set(self, pcount: int) -> int:
        wanted = min(self.consumer.initial_prefetch_count + self.extra, MAX_COUNT)
        if wanted != self.subscribed or (self._is_clogged and self._has_room(wanted)):
            self._is_clogged = False
            self._resubscribe(wanted)
        self.prev = None if self._is_clogged else self.value
        return pcount

    def _has_room(self, wanted: int) -> bool:
        limit = self.max_prefetch  # `worker_eta_task_limit`
        return 0 < wanted > len(worker_state.reserved_requests) and (limit is None or self.value < limit)

    def _resubscribe(self, count: int) -> None:
        """Subscribe before cancelling, because a queue with `auto_delete` disappears with its last consumer."""
        task_consumer = self.consumer.task_consumer
        self.callback(prefetch_count=count)
        self.subscribed = count
        names = [queue.name for queue in task_consumer.queues if not has_single_consumer(queue.queue_arguments)]
        old_tags = [task_consumer._active_tags.pop(name) for name in names if name in task_consumer._active_tags]
        if old_tags:  # a worker that has stopped consuming must not start again
            task_consumer.consume()
        for tag in old_tags:
            task_consumer.channel.basic_cancel(tag)


def has_single_consumer(arguments: Any) -> bool:
    """Return whether a new subscription would hand the queue over to another worker."""
    return bool((arguments or {}).get("x-single-active-consumer"))


def unfreeze_prefetch(consumer: Any) -> None:
    """Give a connected consumer a `ResubscribingQoS`, if its broker needs one."""
    connection = consumer.connection
    if connection.transport.driver_type != "amqp" or isinstance(consumer.qos, ResubscribingQoS):
        return
    if consumer.qos_global is False:
        consumer.qos.__class__ = ResubscribingQoS  # the event loop already has this object
        consumer.qos.consumer = consumer
        consumer.qos.subscribed = consumer.initial_prefetch_count
