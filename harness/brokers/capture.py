"""Capture the messages that Celery builds instead of publishing them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kombu import Exchange, Queue
from kombu.compression import compress
from kombu.exceptions import SerializerNotInstalled
from kombu.serialization import dumps

from harness.brokers.messages import as_bytes
from harness.core.errors import UsageError
from harness.core.message import Message
from harness.core.text import safe_repr

#: Arguments of `Producer.publish` that are not message properties.
_PUBLISH_OPTIONS = frozenset(("mandatory", "immediate", "retry", "retry_policy", "timeout", "confirm_timeout"))


@dataclass(frozen=True, slots=True)
class Captured:
    """A serialised message and its route. `task` is None for a monitoring event."""

    task: str | None
    message: Message
    exchange: str | Exchange
    routing_key: str
    declare: Sequence[Queue | Exchange]
    expiration: float | None

    @property
    def exchange_name(self) -> str:
        return str(getattr(self.exchange, "name", self.exchange))


Sink = Callable[[Captured], None]


class CapturingProducer:
    """A replacement for kombu's producer that passes each message to `sink`."""

    def __init__(self, sink: Sink, connection: Any = None) -> None:
        self.sink, self.connection = sink, connection

    def publish(
        self,
        body: Any,
        *,
        exchange: Any = None,
        routing_key: str | None = None,
        serializer: Any = None,
        compression: Any = None,
        headers: dict[str, Any] | None = None,
        declare: Sequence[Any] | None = None,
        expiration: float | None = None,
        **properties: Any,
    ) -> None:
        headers, declare, routing_key = dict(headers or {}), declare or (), routing_key or ""
        content_type, encoding, data = _serialize(body, serializer)
        if compression:
            try:
                data, headers["compression"] = compress(data, compression)
            except (KeyError, TypeError) as error:
                raise UsageError(f"compression={safe_repr(compression)}: no such compression is installed.") from error
        queue = next((entity.name for entity in declare if isinstance(entity, Queue)), routing_key)
        kept = {name: value for name, value in properties.items() if value is not None and name not in _PUBLISH_OPTIONS}
        message = Message(as_bytes(data), content_type, encoding, headers, kept, queue)
        self.sink(Captured(task_name(body, headers), message, exchange or "", routing_key, declare, expiration))


def task_name(body: Any, headers: dict[str, Any] | None) -> str | None:
    """Return the task name in either of Celery's protocols, or None if the message is not a task."""
    name = (headers or {}).get("task") or (body.get("task") if isinstance(body, dict) else None)
    return name if isinstance(name, str) else None


def _serialize(body: Any, serializer: Any) -> Any:
    try:
        if isinstance(serializer, str | None):
            return dumps(body, serializer=serializer)
    except SerializerNotInstalled:
        pass
    raise UsageError(f"serializer={safe_repr(serializer)}: no such serializer is installed.")
