"""Ingest from kombu queues.

One connection serves all sources on the app's broker, including the replay queues of other source kinds.
"""

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from amqp.exceptions import AccessRefused, NotFound, PreconditionFailed
from kombu import Connection, Consumer, Queue

from harness.brokers.connection import consumer_connection, get_queue_length
from harness.brokers.messages import broker_message
from harness.brokers.publisher import drop_connection
from harness.core.text import masked
from harness.features.sources.subscription import (
    Backlog,
    HeldMessage,
    Origin,
    Source,
    Subscription,
    read_message,
    remaining_bytes,
    unreadable,
    worker_name,
)
from harness.runtime import Runtime

log = logging.getLogger("harness")

#: The error for a source on a RabbitMQ stream.
NO_STREAMS = (
    "a RabbitMQ stream does not track its consumers' positions: messages would be "
    "missed, or redelivered indefinitely. Bind a quorum or classic queue to the exchange that feeds the stream."
)

#: Seconds to wait for another message after receiving one.
BATCH_WAIT = 0.005
#: Seconds between checks for a missing queue.
RECHECK_EVERY = 15.0
#: The connect timeout for backlog queries, in seconds.
CONNECT_TIMEOUT = 2


@dataclass(frozen=True)
class OtherBroker(Origin):
    """A queue on another broker: `harness.source("orders", queue="orders", url="amqp://…", job=…)`."""

    queue: Queue = field(compare=False)
    url: str = field(repr=False)
    declare: bool = True

    def __str__(self) -> str:
        return f"queue {self.queue.name}, {masked(self.url)}"

    @property
    def reads(self) -> object:
        return "queue", self.url, self.queue.name

    def subscribe(self, harness: Runtime, source: Source) -> Subscription:
        return OneQueue(harness, source, self.queue, self.url, declare=self.declare)

    def backlog(self, harness: Runtime) -> Backlog:
        return Backlog(messages_in(harness, self.queue.name, self.url))


def messages_in(harness: Runtime, queue: str, url: str | None) -> int:
    """Return a queue's length. `url` is None for the app's broker."""
    with connect(harness, url, connect_timeout=CONNECT_TIMEOUT) as connection:
        connection.ensure_connection(max_retries=1, interval_start=0, timeout=CONNECT_TIMEOUT)
        return get_queue_length(connection.default_channel, queue)


def connect(harness: Runtime, url: str | None, **options: Any) -> Any:
    """Return an unopened connection to the app's broker, or to `url` without the app's options."""
    if url is None:
        return harness.app.connection_for_read(**options)
    # kombu has no valkey:// scheme.
    return Connection(url.replace("valkey", "redis", 1) if url.startswith("valkey") else url, **options)


class QueueSubscription(Subscription):
    """Consume the queues of several sources, holding at most `prefetch` messages of each."""

    def __init__(self, harness: Runtime, sources: Sequence[Source], worker: str, prefetch: int) -> None:
        self.harness = harness
        self.sources = sources
        self.worker = worker
        self.prefetch = prefetch
        self.connection: Any = None
        self.url: str | None = None
        self.consumers: list[QueueConsumer] = []
        self._taken: list[HeldMessage] = []
        self._held: Sequence[HeldMessage] = ()
        self._next_begin = 0.0

    @property
    def ready(self) -> Sequence[Source]:
        return [one.source for one in self.consumers if one.is_open and one.source.origin is None]

    def open(self) -> None:
        heartbeat = self.harness.app.conf.broker_heartbeat or 0
        self.connection = consumer_connection(connect(self.harness, self.url, heartbeat=heartbeat))
        self.connection.ensure_connection(max_retries=len(self.connection.alt) or 1, interval_start=0, timeout=5)
        self.consumers = [self._consumer(source) for source in self.sources]
        self._next_begin = 0.0

    def read(self, held: Sequence[HeldMessage], wait: float) -> Sequence[HeldMessage]:
        self._held = held
        self._taken = []
        if time.monotonic() >= self._next_begin:
            self._next_begin = time.monotonic() + RECHECK_EVERY
            for consumer in self.consumers:
                consumer.begin(self.connection)
        self._drain(wait)
        for consumer in self.consumers:
            consumer.check_for_stream()
        if self.connection.heartbeat and self.connection.supports_heartbeats:
            self.connection.heartbeat_check()
        return self._taken

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        for held in messages:
            held.handle.ack()

    def end(self) -> None:
        for consumer in self.consumers:
            consumer.end()

    def close(self) -> None:
        connection, self.connection, self.consumers = self.connection, None, []
        drop_connection(connection)

    def _consumer(self, source: Source) -> QueueConsumer:
        # For a source with an origin, this is its replay queue.
        return QueueConsumer(source, source.queue, self.prefetch, self._take, declare=source.declare)

    def _drain(self, wait: float) -> None:
        """Read up to one batch, waiting `wait` seconds for the first message."""
        for _ in range(self.prefetch):
            if remaining_bytes([*self._held, *self._taken]) <= 0:
                if not self._taken:
                    time.sleep(wait)
                return  # the broker keeps the rest
            count = len(self._taken)
            try:
                self.connection.drain_events(timeout=wait)
            except TimeoutError:
                return
            wait = BATCH_WAIT if len(self._taken) > count else wait

    def _take(self, source: Source, message: Any) -> None:
        # After its visibility timeout, Redis may redeliver a message that this receiver still holds.
        for earlier in (*self._held, *self._taken):
            if earlier.source is source and _is_same(earlier.handle, message):
                earlier.handle, given_before = message, earlier.handle
                given_before.ack()
                return
        self._taken.append(self._hold(source, message))

    def _hold(self, source: Source, message: Any) -> HeldMessage:
        received = broker_message(message, source.queue.name, self.worker)
        if message.errors:
            content: Any = unreadable(source, f"the body cannot be decompressed: {message.errors[0][1]!r}")
        else:
            info = message.delivery_info if isinstance(message.delivery_info, dict) else {}
            content = read_message(source, received, str(info.get("routing_key") or ""))
        return HeldMessage(source, message, received, content)


class OneQueue(QueueSubscription):
    """Consume one queue on its own connection. `url` is None for the app's broker."""

    def __init__(self, harness: Runtime, source: Source, queue: Queue, url: str | None, *, declare: bool) -> None:
        super().__init__(harness, [source], worker_name(), harness.settings.receive_batch)
        self.queue = queue
        self.url = url
        self.declare = declare

    @property
    def ready(self) -> Sequence[Source]:
        return [one.source for one in self.consumers if one.is_open]

    def _consumer(self, source: Source) -> QueueConsumer:
        return QueueConsumer(source, self.queue, self.prefetch, self._take, declare=self.declare)


@dataclass(eq=False, repr=False)
class QueueConsumer:
    """One source's channel, which passes each message to `take`."""

    source: Source
    queue: Queue
    prefetch: int
    take: Callable[[Source, Any], None]
    declare: bool
    consumer: Any = None
    _connection: Any = None
    _logged: str | None = None
    _maybe_stream: list[Any] = field(default_factory=list)
    """Messages with a stream header. Any sender can set that, so `check_for_stream` verifies it."""

    @property
    def is_open(self) -> bool:
        """Whether the consumer has started."""
        return self.consumer is not None

    def begin(self, connection: Any) -> None:
        """Start consuming unless it has started, or else log why the queue is unusable."""
        try:
            if self.is_open or not self._declare(connection):
                return
            channel = connection.channel()
            queue = self.queue(channel)
            consumer = Consumer(channel, [queue], auto_declare=False, on_message=self._on_message, accept=None)
            consumer.on_decode_error = lambda message, error: self._on_message(message)
            consumer.qos(prefetch_count=self.prefetch)
            consumer.consume()
        except (NotFound, AccessRefused, PreconditionFailed) as error:
            self._log_unusable(str(error))
            return
        self.consumer = consumer
        self._logged = None
        self._connection = connection

    def end(self) -> None:
        """Stop consuming."""
        consumer, self.consumer = self.consumer, None
        if consumer is not None:
            consumer.cancel()
        self._maybe_stream.clear()

    def check_for_stream(self) -> None:
        """Stop consuming if the queue is a stream. Otherwise accept the messages that had a stream header."""
        if not self._maybe_stream:
            return
        messages, self._maybe_stream = self._maybe_stream, []
        if self._is_stream():
            self._log_unusable(NO_STREAMS, "Use another queue")
            self.end()
            return
        for message in messages:
            self.take(self.source, message)

    def _on_message(self, message: Any) -> None:
        if "x-stream-offset" in (message.headers or ()):
            # Ask the broker later. A nested wait inside this callback could consume another request's reply.
            self._maybe_stream.append(message)
        else:
            self.take(self.source, message)

    def _declare(self, connection: Any) -> bool:
        """Declare the queue or verify that it exists. Return False for a stream."""
        queue = self.queue
        if self.declare:
            try:
                with connection.channel() as channel:
                    queue(channel).declare()
                return True
            except PreconditionFailed as error:
                if _names_stream(error):
                    self._log_unusable(NO_STREAMS, "Use another queue")
                    return False
                log.warning(
                    "receive: queue %s exists with different properties, using it unchanged: %s", queue.name, error
                )
            except AccessRefused as error:
                log.warning("receive: no permission to declare queue %s, assuming it exists: %s", queue.name, error)
        if connection.transport.driver_type == "amqp":
            with connection.channel() as channel:
                queue(channel).queue_declare(passive=True)
        return True

    def _is_stream(self) -> bool:
        """Redeclare the queue as classic. For a stream, the broker's error names the actual type."""
        try:
            with self._connection.channel() as channel:
                classic = Queue(self.queue.name, channel=channel, durable=True)
                classic.queue_arguments = {"x-queue-type": "classic"}
                classic.queue_declare()
        except PreconditionFailed as error:
            return _names_stream(error)
        except AccessRefused:
            return True  # unknown, so assume the worst
        return False

    def _log_unusable(self, why: str, do: str = "Create the queue, or grant the broker user access to it") -> None:
        if why != self._logged:
            self._logged = why
            text = "receive: source %s cannot consume from queue %s: %s. %s; retrying every %g s"
            log.error(text, self.source.name, self.queue.name, why.rstrip("."), do, RECHECK_EVERY)


def _names_stream(error: PreconditionFailed) -> bool:
    return "'x-queue-type'" in str(error) and "'stream'" in str(error)


def _is_same(message: Any, other: Any) -> bool:
    """Return whether these are two Redis deliveries of one message.

    The content is compared too, because a sender may reuse delivery tags.
    """
    return message.properties.get("delivery_tag") is not None and _content(message) == _content(other)


def _content(message: Any) -> tuple[Any, ...]:
    """Return the message without its delivery metadata."""
    headers = {key: value for key, value in (message.headers or {}).items() if key != "redelivered"}
    properties = {key: value for key, value in message.properties.items() if key != "delivery_info"}
    return message.raw_body, headers, properties
