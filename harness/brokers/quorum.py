"""Keep jobs below a quorum queue's delivery limit.

RabbitMQ counts every requeue, consumer timeout and lost connection, and drops the message above the limit (20 by
default since 4.0). A long database outage would exhaust it. `harness_max_deliveries` bounds crash loops.
"""

import logging
from time import monotonic
from typing import Any

from celery import Celery

from harness.brokers.properties import select_resent, without_foreign_user

log = logging.getLogger("harness")

#: The headers in which RabbitMQ counts earlier deliveries.
COUNTERS = ("x-delivery-count", "x-acquired-count")
#: A message is replaced once it has been returned this often. A single redelivery keeps its place in the queue.
RENEW_AT = 2
#: Seconds without renewals after a failure, because publishing blocks the worker's event loop.
RETRY_AFTER = 30.0


class DeliveryCountReset:
    """Replace frequently returned messages with copies whose delivery count starts at zero."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self._not_before = 0.0

    def renew(self, message: Any, *, has_jobs: bool = False) -> bool:
        """Publish a confirmed copy and acknowledge `message`, if it is due. Return whether it was replaced.

        `has_jobs` means that the message is known to carry jobs, whatever its task.
        """
        count = message.headers.get(COUNTERS[0])
        if type(count) is not int or count < RENEW_AT or monotonic() < self._not_before:
            return False
        task = self.app.tasks.get(str(message.headers.get("task")))
        if task is not None and not (has_jobs or getattr(task, "is_job", False)):
            return False  # the limit is a plain task's only protection against crash loops
        try:
            self._publish_copy(message)
        except Exception as error:
            self._not_before = monotonic() + RETRY_AFTER
            log.warning("Could not reset the delivery count (%d) of a message: %r", count, error)
            return False
        message.ack()
        return True

    def _publish_copy(self, message: Any) -> None:
        headers = {name: value for name, value in message.headers.items() if name not in (*COUNTERS, "CC")}
        url = message.channel.connection.client.as_uri(include_password=True)
        with self.app.connection_for_read(url, transport_options={"confirm_publish": True}) as connection:
            connection.ensure_connection(max_retries=0)
            producer = connection.Producer()
            producer.publish(
                message.raw_body,
                routing_key=message.harness_queue,
                content_type=message.content_type or "application/data",
                content_encoding=message.content_encoding,
                headers=headers | {"redelivered": True},
                delivery_mode=2,
                mandatory=True,
                **without_foreign_user(select_resent(message.properties), producer.channel),
            )
