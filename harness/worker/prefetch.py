"""In the worker's parent: how many messages it takes ahead of its work.

Celery takes a fixed number, `worker_prefetch_multiplier` for each process. That is right for long jobs: what one worker
holds no other can do. Of short ones it is too few: a process that becomes free shall get as many as fit into a bundle.
"""

from __future__ import annotations

from typing import Any

#: Seconds of work that may wait for each process.
AHEAD = 0.1
#: Of a message that goes alone it is not known how long it takes.
UNKNOWN = 1.0
#: So many messages are received between two looks.
EVERY = 32


class Prefetch:
    """Takes more while the messages that come are short jobs; never fewer than Celery's setting says."""

    def __init__(self, consumer: Any) -> None:
        self.consumer = consumer
        #: Seconds that a message takes: up at once, and down slowly.
        self.work = UNKNOWN
        self.received = self.extra = 0

    def note(self, seconds: float, most: int) -> None:
        """A message has come that takes so long, and may go with `most - 1` others."""
        self.work = max(seconds, self.work + (seconds - self.work) / 16)
        self.received += 1
        if self.received % EVERY == 0:
            self._adjust(most)

    def _adjust(self, most: int) -> None:
        consumer = self.consumer
        usual, processes = consumer.initial_prefetch_count, consumer.pool.num_processes
        if not usual or not self._can_change():
            return
        wanted = max(0, min(2 * most * processes, int(AHEAD * processes / self.work)) - usual)
        qos, before = consumer.qos, consumer.qos.value
        if wanted > 1.5 * self.extra:
            qos.increment_eventually(wanted - self.extra)
        elif wanted < self.extra / 1.5:
            qos.decrement_eventually(min(self.extra - wanted, max(0, before - usual)))
            self.extra = wanted
            return
        # `worker_eta_task_limit` may have allowed less.
        self.extra += qos.value - before

    def _can_change(self) -> bool:
        """RabbitMQ's quorum queues keep the number that their consumer has begun with."""
        fixed = self.consumer.qos_global is False and self.consumer.connection.transport.driver_type == "amqp"
        return not fixed and not self.consumer.app.conf.get("worker_disable_prefetch")
