"""Choose the properties that a stored message keeps when it is sent again, as a replay, a retry or after a pause."""

from collections.abc import Mapping
from typing import Any

import amqp

from harness.brokers.messages import DELIVERY_PROPERTIES

#: The stored property that holds an outbox message's route. It is not published.
ROUTE = "harness_route"
#: These describe an earlier send or delivery. RabbitMQ would drop a message after its `expiration`, and SQS would delay
#: it again, or take it for a duplicate.
_OUTDATED = frozenset(
    (*DELIVERY_PROPERTIES, ROUTE, "application_headers", "expiration", "DelaySeconds", "MessageDeduplicationId")
)
#: kombu or py-amqp would take these for their own arguments. They are listed rather than read from the signature of
#: `Producer.publish`, which Sentry replaces with one that names none of them.
_ARGUMENTS = frozenset(
    (
        *("self", "body", "exchange", "routing_key", "delivery_mode", "expiration", "mandatory", "immediate"),
        *("headers", "content_type", "content_encoding", "serializer", "compression", "declare"),
        *("retry", "retry_policy", "timeout", "confirm_timeout", "channel", "children"),
    )
)


def select_resent(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return the application's own properties, and those of Celery's that still apply."""
    return {
        name: value
        for name, value in properties.items()
        if isinstance(name, str) and name not in _OUTDATED and name not in _ARGUMENTS
    }


def without_foreign_user(properties: dict[str, Any], channel: Any) -> dict[str, Any]:
    """Remove a `user_id` that RabbitMQ would reject, because it is not the one with which `channel` has logged in."""
    if isinstance(channel, amqp.Channel) and properties.get("user_id") != channel.connection.client.userid:
        return {name: value for name, value in properties.items() if name != "user_id"}
    return properties
