"""Read the properties of SQS queues. kombu applies its options only to a queue that it creates."""

from collections.abc import Iterable
from typing import Any

from kombu import Connection

from harness.ops.checks.facts import QueueFacts


def read_visibility_timeouts(connection: Connection, queues: Iterable[QueueFacts]) -> dict[str, float]:
    """Return the visibility timeout in seconds of each queue that exists. Raises botocore's errors."""
    channel: Any = connection.default_channel
    timeouts = {}
    for queue in queues:
        name = channel.canonical_queue_name(queue.name)
        client = channel.sqs(queue=name)
        try:
            url = channel.predefined_queues.get(name, {}).get("url") or client.get_queue_url(QueueName=name)["QueueUrl"]
            found = client.get_queue_attributes(QueueUrl=url, AttributeNames=["VisibilityTimeout"])
        except client.exceptions.QueueDoesNotExist:
            continue
        timeouts[queue.name] = float(found["Attributes"]["VisibilityTimeout"])
    return timeouts
