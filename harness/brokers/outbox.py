"""Store a captured message together with its route, and publish it later exactly as Celery would have."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Celery
from kombu import Exchange, Producer, Queue, binding

from harness.arguments.message import Message
from harness.brokers.capture import Captured
from harness.brokers.messages import decode_own, parse_timestamp
from harness.brokers.properties import ROUTE, without_foreign_user
lazy from harness.brokers.sending import publish  # late, because importing it creates Celery's loggers

#: The task name stored for a message that is not a task: a monitoring event, or one that kombu sent to `harness://`.
EVENT = "(event)"
#: With `harness://`, the queue of the stored messages that have yet to pass through their exchange.
UNROUTED = "(exchange)"
#: A task is published this long before its ETA. The worker holds it until then, so that it starts on time.
AHEAD_OF_ETA = timedelta(seconds=5)


def with_route(captured: Captured) -> Message:
    """Return the message to store in the outbox."""
    route = {
        "exchange": _dump(captured.exchange),
        "routing_key": captured.routing_key,
        "declare": [_dump(entity) for entity in captured.declare],
        "expiration": captured.expiration,
    }
    return replace(captured.message, properties=captured.message.properties | {ROUTE: route})


def as_unrouted(app: Celery, captured: Captured) -> Captured:
    """Prepare a message for a worker to pass through its exchange. That worker may not know the sender's bindings."""
    bound = [
        queue
        for queue in app.amqp.queues.values()
        if any(each.exchange and each.exchange.name == captured.exchange_name for each in (queue, *queue.bindings))
    ]
    declare = [*captured.declare, *(queue for queue in bound if queue not in captured.declare)]
    return replace(captured, message=replace(captured.message, queue=UNROUTED), declare=declare)


def get_publish_time(captured: Captured) -> datetime | None:
    """Return the time until which a task with an ETA stays in the outbox, or None to publish it at once."""
    message = captured.message
    delayed_by_broker = (
        captured.exchange_name.startswith("celery_delayed_")
        or "x-delay" in message.headers
        or "DelaySeconds" in message.properties
    )
    if captured.task is None or delayed_by_broker:  # that delay would be added to the wait
        return None
    fields = message.headers if "task" in message.headers else decode_own(message)  # protocol 1
    eta = parse_timestamp(fields.get("eta")) if isinstance(fields, Mapping) else None
    return eta - AHEAD_OF_ETA if eta is not None and eta > datetime.now(UTC) + AHEAD_OF_ETA else None


def is_application_message(task: str, message: Message) -> bool:
    """Return whether a stored message is neither a task nor a monitoring event, which always has an exchange."""
    return task == EVENT and not message.properties.get(ROUTE, {}).get("exchange")


def publish_stored(app: Celery, producer: Producer, message: Message) -> None:
    """Publish a message that `with_route` returned. Raises NoRoute or the transport's error."""
    options = without_foreign_user(dict(message.properties), producer.channel)
    route = options.pop(ROUTE)
    options.pop("application_headers", None)  # a message that came from RabbitMQ has its headers here too
    options |= route | {
        "exchange": _load(route["exchange"]),
        "declare": [_load(entity) for entity in route["declare"]],
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "headers": message.headers,
    }
    publish(app, producer, message.body, options)


_ENTITIES: dict[str, Any] = {"queue": Queue, "exchange": Exchange, "binding": binding}


def _dump(entity: Any) -> Any:
    """Convert a kombu entity to plain data. The relay's app may not know the sender's queues."""
    for kind, cls in _ENTITIES.items():
        if isinstance(entity, cls):
            fields = {name: _dump(value) for name, _ in cls.attrs if (value := getattr(entity, name)) is not None}
            return {"entity": kind, **fields}
    return [_dump(item) for item in entity] if isinstance(entity, set | list | tuple) else entity


def _load(data: Any) -> Any:
    if isinstance(data, dict) and data.get("entity") in _ENTITIES:
        return _ENTITIES[data["entity"]](**{name: _load(value) for name, value in data.items() if name != "entity"})
    return [_load(item) for item in data] if isinstance(data, list) else data
