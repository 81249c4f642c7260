"""kombu's channel class: route what is published, and settle what is consumed."""

import logging
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from typing import Any

from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual
from kombu.utils.json import dumps

from harness.arguments.message import Message as StoredMessage
from harness.brokers.capture import Captured, task_name
from harness.brokers.group_batch import ACCEPTING
from harness.brokers.header_types import restore_types
from harness.brokers.messages import DELIVERY_PROPERTIES, SENT_TO, as_bytes, decode_own
from harness.brokers.postgresql import SCHEME, check_size
from harness.core.errors import NoRoute, UsageError
from harness.core.text import pluralize, with_app
from harness.jobs.send.sending import store_alone
from harness.relay.feeds import Feeds, Lease, QueueDepth
from harness.runtime import Runtime
from harness.transport import sending
from harness.transport.broadcasts import ERROR, Broadcasts, Payload
from harness.transport.feed import Feed, Settlement
from harness.transport.pump import Pump
from harness.transport.revocations import record_revocation
from harness.worker.tracked import RunCopy

log = logging.getLogger("harness")

#: The key of a broadcast's payload that names the queue for its task's retries and replays.
STORED_QUEUE = "harness_stored_queue"
#: The key of a broadcast's payload that lists the queues in which its sender has also stored it.
STORED_IN = "harness_stored_in"


class TransportMessage(virtual.Message):
    """Reports an error in its headers as kombu reports one in a body: to the consumer's `on_decode_error`."""

    def __init__(self, payload: Payload, *args: Any, **options: Any) -> None:
        super().__init__(payload, *args, **options)
        self.harness_queue = payload.get(STORED_QUEUE)
        if (error := payload.get(ERROR)) is not None:
            self.errors.append((type(error), error, None))


class Declaration(Sequence[Any]):
    """Stands in for `queue_declare_ok_t`, and counts the queue's messages when that field is first read.

    kombu's entities declare a queue before they send to it, and ignore the answer. A send must not pay for a count.
    """

    consumer_count = 0

    def __init__(self, queue: str, count_messages: Callable[[str], int]) -> None:
        self.queue = queue
        self._count_messages = count_messages

    @cached_property
    def message_count(self) -> int:
        return self._count_messages(self.queue)

    def __len__(self) -> int:
        return len(queue_declare_ok_t._fields)

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else self._read()[index]

    def __eq__(self, other: object) -> bool:
        return bool(self._read() == other)

    def __hash__(self) -> int:
        return hash(self._read())

    def __repr__(self) -> str:
        return repr(self._read())

    def _asdict(self) -> dict[str, Any]:
        return dict(self._read()._asdict())

    def _read(self) -> Any:
        return queue_declare_ok_t(self.queue, self.message_count, self.consumer_count)


class Channel(virtual.Channel):
    """A queue is a set of inbox rows, except for those of remote control, events and `kombu.common.Broadcast`."""

    Message = TransportMessage
    do_restore = False
    supports_fanout = True

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self.harness: Runtime = connection.harness
        self.feed: Feed | None = None
        self._store = partial(sending.store, self.harness)
        #: The rows that the consumer has not acknowledged, by delivery tag.
        self._leases: dict[int, Lease] = {}

    # Declaring

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        if passive:
            return super().queue_declare(queue, passive=True)
        queue = queue or f"amq.gen-{self._next_delivery_tag()}"
        if options.get("auto_delete") or options.get("exclusive"):
            self.connection.temporary_queues.add(queue)
        if "nowait" in options:  # kombu's entities always pass it, also when they declare a queue for a send
            return Declaration(queue, self._size)
        return queue_declare_ok_t(queue, self._size(queue), 0)

    def queue_bind(self, queue: str, exchange: str | None = None, *args: Any, **options: Any) -> None:
        super().queue_bind(queue, exchange, *args, **options)
        if exchange and exchange.startswith("reply.") and self._is_live(exchange):
            self.connection.mark_position(exchange)  # replies may arrive before the queue is consumed

    def after_reply_message_received(self, queue: str) -> None:
        """Delete a reply queue. kombu would not declare a durable one again before it sends the next request."""
        super().after_reply_message_received(queue)
        self.connection.client.declared_entities.clear()

    def _queue_bind(self, *args: Any) -> None:
        """Store nothing: each process knows the bindings from its app's `task_queues`."""

    def _is_live(self, exchange: str) -> bool:
        """Return whether an exchange is that of remote control or events, whose queues store nothing."""
        return exchange.endswith(".pidbox") or exchange == self.harness.app.conf.event_exchange

    def _is_fanout(self, exchange: str) -> bool:
        return bool(exchange) and self.typeof(exchange).type == "fanout"

    def _get_live_exchanges(self, queue: str) -> set[str]:
        is_temporary = queue in self.connection.temporary_queues
        bound = {binding.exchange for binding in self.state.queue_bindings(queue)}
        return {name for name in bound if self._is_live(name) or (is_temporary and self._is_fanout(name))}

    # Publishing

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **_: Any) -> None:
        """Store a message in each queue that this connection knows to be bound. Raises NoRoute if that loses it."""
        if exchange and self._is_live(exchange):
            self._broadcast(message, exchange, routing_key or "")
            return
        if exchange:
            self.connection.declare_app_queues(self)
        stored = [queue for queue in set(self._lookup(exchange, routing_key)) if not self._get_live_exchanges(queue)]
        for queue in stored:
            outgoing = sending.prepare(self.harness, self._capture(queue, message, exchange, routing_key))
            if (batch := ACCEPTING.get()) is not None and self.harness.database.test_connection is None:
                batch.add(self._store, outgoing, len(message["body"]))
            else:
                self._store([outgoing])
        if self._is_fanout(exchange):
            self._broadcast(message | {STORED_IN: stored}, exchange, routing_key or "")
        elif not stored:
            raise NoRoute(
                f"A message was not sent: this connection knows no queue that is bound to the exchange {exchange!r} "
                f"with the routing key {routing_key!r}, and {SCHEME}:// does not share bindings. Add the queue to "
                "task_queues, or pass it in declare=[...]. For a fanout exchange, declare the exchange."
            )

    def _broadcast(self, payload: Payload, exchange: str, routing_key: str) -> None:
        check_size(self.harness.app.conf, task_name(None, payload["headers"]), len(payload["body"]))
        if exchange.endswith(".pidbox") and not exchange.startswith("reply."):
            self.connection.call(partial(record_revocation, self.harness, decode_own(self._to_message("", payload))))
        self._inplace_augment_message(payload, exchange, routing_key)
        if pump := Pump.of_worker(self.harness):
            dumps([payload["headers"], payload["properties"]])  # an error belongs to the sender, not to the batch
            pump.send(payload)
        else:
            self.connection.call(partial(Broadcasts(self.harness).send, [payload]))

    def _to_message(self, queue: str, payload: Payload) -> StoredMessage:
        """Convert a payload. One that is sent on, as by `celery.contrib.migrate`, describes its earlier delivery."""
        dropped = (*DELIVERY_PROPERTIES, "expiration", SENT_TO)
        properties = {name: value for name, value in payload["properties"].items() if name not in dropped}
        properties = {name: value for name, value in properties.items() if value is not None}
        content = payload["content-type"], payload["content-encoding"]
        return StoredMessage(as_bytes(payload["body"]), *content, payload["headers"], properties, queue)

    def _capture(self, queue: str, payload: Payload, exchange: str, routing_key: str) -> Captured:
        message = self._to_message(queue, payload)
        if exchange:
            message.properties[SENT_TO] = [exchange, routing_key]
        task = task_name(None, message.headers) or task_name(decode_own(message), None)  # protocol 1 has it in the body
        milliseconds = payload["properties"].get("expiration")
        return self._route_to(queue, task, message, milliseconds and int(milliseconds) / 1000)

    def _route_to(
        self, queue: str, task: str | None, message: StoredMessage, expiration: float | None = None
    ) -> Captured:
        """Add the route by which the relay would publish the message, if the app moves to a broker."""
        declared = self.harness.app.amqp.queues.get(queue)
        return Captured(task, message, "", queue, [declared] if declared else [], expiration)

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._open_feed().prefetch = prefetch_count
        self.connection.pump.wake()

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any) -> None:
        def acknowledge_first(message: Any) -> None:
            self.basic_ack(message.delivery_tag)
            callback(message)

        super().basic_consume(queue, no_ack, acknowledge_first if no_ack else callback, consumer_tag, **options)
        self._follow_consumers()

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        if self.connection is not None:  # gevent's remote control cancels its consumer after closing the connection
            self._follow_consumers()

    def _follow_consumers(self) -> None:
        stored = frozenset(queue for queue in self._active_queues if not self._get_live_exchanges(queue))
        if stored or self.feed is not None:
            self._open_feed().queues = stored
        self.connection.follow_consumers()

    def get_consumed_exchanges(self) -> set[str]:
        """Return the exchanges whose broadcasts this channel's consumers may need."""
        bound = {binding.exchange for queue in self._active_queues for binding in self.state.queue_bindings(queue)}
        return {name for name in bound if self._is_live(name) or self._is_fanout(name)}

    def takes_broadcast(self, queue: str, payload: Payload) -> bool:
        """Return whether a queue needs a broadcast: it stores nothing, or the sender did not know of its binding."""
        stored_in = payload.get(STORED_IN)
        return bool(self._get_live_exchanges(queue)) or (isinstance(stored_in, list) and queue not in stored_in)

    def choose_stored_queue(self) -> str:
        """Return a queue in which a broadcast's task can wait. No worker reads rows from the broadcast's own."""
        default: str = self.harness.app.conf.task_default_queue
        queues = self.feed.queues if self.feed is not None else ()
        return default if default in queues else min(queues, default=default)

    def _open_feed(self) -> Feed:
        if self.feed is None:
            self._pump: Pump = self.connection.pump
            self.feed = Feed(self.harness, self._deliver_soon, self._restore_message)
            self._pump.add(self.feed)
        return self.feed

    def _restore_message(self, message: StoredMessage) -> None:
        store_alone(self.harness, self._route_to(message.queue, task_name(None, message.headers), message))

    def _deliver_soon(self, *row: Any) -> None:
        self._pump.call_soon(partial(self._deliver, *row))

    def _deliver(self, lease: Lease, message: StoredMessage, is_redelivered: bool) -> None:
        assert self.feed is not None
        if message.queue not in self.feed.queues:  # its consumer was cancelled meanwhile
            self.feed.let_go(lease, Settlement.returned)
            self._pump.wake()
            return
        self._leases[tag := next(self.connection.tags)] = lease
        info = self._get_route(message) | {"redelivered": is_redelivered}
        properties = message.properties | {"delivery_tag": tag, "delivery_info": info}
        properties.pop("body_encoding", None)  # an earlier release stored it, but never encoded the body
        payload: Payload = {"content-type": message.content_type, "content-encoding": message.content_encoding}
        payload |= {"body": message.body, "properties": properties}
        try:
            payload["headers"] = {name: restore_types(value) for name, value in message.headers.items()}
        except Exception as error:
            payload |= {"headers": dict(message.headers), ERROR: error}
        self.connection._deliver(payload, message.queue)

    def _get_route(self, message: StoredMessage) -> dict[str, Any]:
        """Return the route that a message was sent by. A retry follows it, so it must lead to the queue from here."""
        match message.properties.get(SENT_TO):
            case [str(exchange), str(key)] if message.queue in self._lookup(exchange, key):
                return {"exchange": exchange, "routing_key": key}
        return {"exchange": "", "routing_key": message.queue}

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> None:
        raise UsageError(f"{SCHEME}:// cannot fetch single messages. Consume the queue {queue!r} instead.")

    # Settling. Any thread may call these.

    def basic_ack(self, delivery_tag: Any, multiple: bool = False) -> None:
        self._let_go(delivery_tag, Settlement.acknowledged)

    def basic_reject(self, delivery_tag: Any, requeue: bool = False) -> None:
        self._let_go(delivery_tag, Settlement.requeued if requeue else Settlement.acknowledged)

    def release(self, delivery_tag: Any) -> None:
        """Return a message whose task has not started."""
        self._let_go(delivery_tag, Settlement.returned)

    def _let_go(self, delivery_tag: Any, settlement: Settlement) -> None:
        self.qos.ack(delivery_tag)
        if (lease := self._leases.pop(delivery_tag, None)) and self.feed is not None:
            self.feed.let_go(lease, settlement)
            if self.feed.has_work or self.feed.room == 1:
                self._pump.wake()

    def release_unstarted(self, started: Collection[Any]) -> None:
        """Stop leasing, and return every row except those whose delivery tag is in `started`."""
        if self.feed is not None:
            self.feed.queues = frozenset()
            self._leases = {tag: lease for tag, lease in self._leases.copy().items() if tag in started}
            for lease in {*self.feed.get_held()}.difference(self._leases.values()):
                self.feed.let_go(lease, Settlement.returned)
            self._pump.wake()

    def is_stored(self, delivery_tag: Any) -> bool:
        """Return whether a message came from a row, and not from a broadcast."""
        return isinstance(delivery_tag, int)

    def attach_copy(self, delivery_tag: int, copy: RunCopy) -> None:
        """Have a tracked task's early acknowledgement store `copy`. It is deleted if the message is released."""
        if (lease := self._leases.get(delivery_tag)) is not None and self.feed is not None:
            self.feed.attach_copy(lease, copy)

    def acknowledge_now(self, delivery_tag: int) -> bool | None:
        """Commit an acknowledgement. Return whether the task may run, or None if that is not known yet."""
        if (lease := self._leases.get(delivery_tag)) is None or self.feed is None:
            return False
        with self.harness.shared.acquire():
            return self.feed.delete_now([lease]).get(lease)

    def acknowledge_soon(self, delivery_tag: int, done: Callable[[bool], None]) -> None:
        """Like `acknowledge_now`, but pass the answer to `done` in the event loop, after any outage."""
        if (lease := self._leases.get(delivery_tag)) is None or self.feed is None:
            self._pump.call_soon(partial(done, False))
        else:
            self._pump.acknowledge_early(
                self.feed, lease, lambda is_ours: done(is_ours and delivery_tag in self._leases)
            )

    def close(self) -> None:
        if not self.closed and self.feed is not None:
            self.release_unstarted(())
            self._pump.remove(self.feed)
        super().close()

    # Managing queues

    def measure(self, queue: str) -> QueueDepth:
        with self.harness.database.autocommit("measure_queue") as sql:
            return self.harness.store.get(Feeds).measure(sql, self.harness.settings.service, queue)

    def _size(self, queue: str) -> int:
        return self.measure(queue).depth

    def _purge(self, queue: str) -> int:
        if self._get_live_exchanges(queue):
            return 0
        feeds = self.harness.store.get(Feeds)
        with self.harness.database.begin("purge") as session:
            purged = feeds.purge(session, self.harness.settings.service, queue)
            left = feeds.count_rows(session, self.harness.settings.service, queue)
        if left:
            log.warning("The purge left %s in the queue %r. %s", pluralize(left, "task"), queue, with_app(_LEFT))
        return purged


_LEFT = (
    "They are scheduled, retried, replayed, held by a worker or sent by another service, and will still run. To empty "
    "a copy of a database, run: celery -A yourapp harness empty-copy NAME"
)
