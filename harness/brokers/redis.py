"""The Redis transport for consumers. A message stays in Redis until it is acknowledged.

See `redis_fetch` for atomic fetching and `redis_heartbeats` for recovery from dead workers.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, ClassVar

from celery.exceptions import WorkerShutdown
from kombu.transport import redis as kombu_redis
from kombu.transport import virtual
from kombu.utils.encoding import bytes_to_str
from kombu.utils.json import dumps, loads
from redis import Redis
from redis.exceptions import ClusterCrossSlotError, MovedError, NoPermissionError, RedisError, ResponseError

from harness.brokers import sentinel
from harness.brokers.messages import ExactMessage, RecordsQueue
from harness.brokers.redis_fetch import Fetch, is_readable, parse_entry, wrapped

log = logging.getLogger("harness")

#: Permission errors within this many seconds count as consecutive.
CONSECUTIVE_WINDOW = 10.0
#: The maximum backoff in seconds.
MAX_BACKOFF = 5.0
#: Restore a message if it is still in the unacked hash. KEYS: the unacked hash and index, then the lists. ARGV: tag,
#: message, LPUSH or RPUSH. It starts with a no-op delete, because at maxmemory Redis rejects a script whose first write
#: allocates.
RESTORE = """
redis.call('HDEL', KEYS[1], '')
if redis.call('HEXISTS', KEYS[1], ARGV[1]) == 1 then
  for n = 3, #KEYS do redis.call(ARGV[3], KEYS[n], ARGV[2]) end
  redis.call('HDEL', KEYS[1], ARGV[1])
end
redis.call('ZREM', KEYS[2], ARGV[1])
"""
#: Seconds between checks for a free prefetch slot, in a worker that has none and no event loop.
FULL_POLL = 0.1


class RedisMessage(ExactMessage, virtual.Message):
    """A message whose delivery tag comes from the fetch instead of the producer."""

    def __init__(self, payload: Any, channel: Any = None, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        if channel.fetch is not None and (tag := channel.fetch.get_tag(payload)):
            self.delivery_tag = tag


class QoS(kombu_redis.QoS):
    """Track unacknowledged messages in kombu's hash and time index."""

    pending_acks: list[Any] | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        #: On gevent each acknowledgement has a greenlet. Beyond ten at once, kombu's pool would fail them.
        self._acknowledging = threading.RLock()

    def append(self, message: Any, delivery_tag: Any) -> None:
        """Record the message as unacknowledged, unless the fetch script already has.

        kombu drops a popped message if that fails. Here it is pushed back or, failing that, processed anyway.
        """
        if self.channel.fetch is not None and self.channel.fetch.has_recorded(delivery_tag):
            virtual.QoS.append(self, message, delivery_tag)
            return
        try:
            super().append(message, delivery_tag)
            return
        except Exception as error:
            failed = error
        if self.channel.put_back(message):
            raise failed
        log.error(
            "could not record message %s as unacknowledged (%r) or return it to its queue. It will be processed, but "
            "is lost if this worker dies first",
            delivery_tag,
            failed,
        )
        virtual.QoS.append(self, message, delivery_tag)

    def _remove_from_indices(self, delivery_tag: Any, pipe: Any = None) -> Any:
        """Remove an unacked entry without MULTI, whose commands Redis 7.0 rejects at maxmemory."""
        if pipe is not None:
            return super()._remove_from_indices(delivery_tag, pipe)
        return self._remove(delivery_tag)

    def _remove(self, *tags: Any) -> Any:
        with self.channel.conn_or_acquire() as client:
            # Delete from the hash first: an orphaned index entry is harmless, and the next restore removes it.
            plain = client.pipeline(transaction=False)
            return plain.hdel(self.unacked_key, *tags).zrem(self.unacked_index_key, *tags)

    @contextlib.contextmanager
    def batched_acks(self) -> Iterator[None]:
        """Send the acknowledgements in this block in one round trip."""
        self.pending_acks = []
        try:
            yield
        finally:
            tags, self.pending_acks = self.pending_acks, None
            if tags:
                with self._reconnect_on_error(*tags):
                    self._remove(*tags).execute()

    @contextlib.contextmanager
    def _reconnect_on_error(self, *tags: Any) -> Iterator[None]:
        """Make the consumer reconnect if acknowledgements are lost, and keep them for `resend_acks`.

        kombu only logs the error, and would restore their messages when the channel closes.
        """
        try:
            yield
        except self.channel.connection_errors as error:
            for tag in tags:
                self.channel.lost_acks.add(tag)
                virtual.QoS.ack(self, tag)
            if self.channel.fetch is not None and self.channel._active_queues:
                self.channel.fetch.heartbeat.lost = error
            raise

    def ack(self, delivery_tag: Any) -> None:
        """Acknowledge immediately, or at the end of an `batched_acks` block."""
        if self.pending_acks is None:
            with self._acknowledging, self._reconnect_on_error(delivery_tag):
                super().ack(delivery_tag)
        else:
            self.pending_acks.append(delivery_tag)
            virtual.QoS.ack(self, delivery_tag)

    def resend_acks(self) -> None:
        """Try the lost acknowledgements again. On Redis, any connection can send them."""
        if tags := self.channel.lost_acks.copy():
            with contextlib.suppress(RedisError, OSError):
                self._remove(*tags).execute()
                self.channel.lost_acks -= tags

    def reject(self, delivery_tag: Any, requeue: bool = False) -> None:
        if not requeue:
            self.ack(delivery_tag)
            return
        with self._acknowledging:
            super().reject(delivery_tag, requeue)

    def restore_by_tag(self, tag: Any, client: Any = None, leftmost: bool = False) -> None:
        """Move an unacknowledged message back to its list.

        kombu crashes on an unreadable entry. It also retries whenever the hash changes, which never ends for a large
        message under load.
        """
        with self.channel.conn_or_acquire(client) as connected:
            try:
                if self.channel.fetch is None:  # scripts are not allowed
                    super().restore_by_tag(tag, connected, leftmost)
                else:
                    self._restore_by_script(connected, tag, leftmost)
            except RedisError, OSError:
                raise
            except Exception as error:  # kombu's type decoders can raise anything
                self._restore_item(connected, tag, error)

    def _restore_by_script(self, client: Any, tag: Any, leftmost: bool) -> None:
        channel = self.channel
        if (entry := client.hget(self.unacked_key, tag)) is None:
            self._remove_from_indices(tag).execute()
            return
        lists, message = channel.prepare_restore(*loads(bytes_to_str(entry)))
        keys = [f"{channel.global_keyprefix}{key}" for key in (self.unacked_key, self.unacked_index_key, *lists)]
        client.eval(RESTORE, len(keys), *keys, tag, message, "LPUSH" if leftmost else "RPUSH")

    def _restore_item(self, client: Any, tag: Any, error: Exception) -> None:
        entry = client.hget(self.unacked_key, tag)
        if entry is None:
            return
        found = parse_entry(entry)
        if found is None:
            text = "the broker holds an unacknowledged message that cannot be restored (%s): %r"
            log.error(text, tag, error)
            return
        item, queue = found
        with client.pipeline(transaction=True) as pipe:
            pipe.zrem(self.unacked_index_key, tag)
            pipe.hdel(self.unacked_key, tag)
            pipe.rpush(queue, item if is_readable(item) else wrapped(item, queue))
            pipe.execute()


class _Readable:
    """Client mixin that wraps unreadable BRPOP results as messages without headers."""

    def __init__(self, *args: Any, sep: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.sep = sep

    def parse_response(self, connection: Any, command_name: Any, **options: Any) -> Any:
        reply = super().parse_response(connection, command_name, **options)  # type: ignore[misc]
        if command_name != "BRPOP" or not reply:
            return reply
        key, item = reply
        if is_readable(item):
            return reply
        name = key.decode("utf-8", "replace") if isinstance(key, bytes) else str(key)
        return key, wrapped(item, name.rsplit(self.sep, 1)[0])


class Client(_Readable, Redis):
    """The client without a key prefix."""


class PrefixedClient(_Readable, kombu_redis.PrefixedStrictRedis):
    """The client for the `global_keyprefix` transport option."""


class RedisChannel(RecordsQueue, kombu_redis.Channel):
    """A channel that fetches atomically. `fetch` is None if scripts are not allowed or `ack_emulation` is off."""

    Message = RedisMessage
    QoS = QoS
    #: Tests set this to False to demonstrate what kombu's two-step fetch loses.
    atomic_fetch = True
    #: Defaults, so that a partitioned worker does not wait forever.
    socket_timeout = 10.0
    socket_connect_timeout = 5.0
    fetch: Fetch | None = None
    _shared_client: Any = None
    #: The tags whose acknowledgement met a connection error. They outlive the channel.
    _lost_acks_by_broker: ClassVar[dict[tuple[str, str, str], set[Any]]] = {}

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: The queues whose messages are acknowledged.
        self._acknowledged: set[str] = set()
        self.lost_acks: set[Any] = set()
        super().__init__(*args, **kwargs)
        if self.ack_emulation and self.atomic_fetch:
            self.fetch = Fetch(self)
        broker = self.connection.client.as_uri(), self.global_keyprefix, self.unacked_key
        self.lost_acks = self._lost_acks_by_broker.setdefault(broker, set())
        if self.lost_acks:
            self.qos.resend_acks()

    def batched_acks(self) -> contextlib.AbstractContextManager[None]:
        """See `QoS.batched_acks`."""
        return self.qos.batched_acks()  # type: ignore[no-any-return]

    def _get_client(self) -> Any:
        if self.global_keyprefix:
            return partial(PrefixedClient, sep=self.sep, global_keyprefix=self.global_keyprefix)
        return partial(Client, sep=self.sep)

    def _create_client(self, asynchronous: bool = False) -> Any:
        """Reuse one client per pool. kombu creates one per command, which costs more than the command."""
        if asynchronous:
            return super()._create_client(asynchronous=True)
        if self._shared_client is None or self._shared_client.connection_pool is not self.pool:
            self._shared_client = super()._create_client()
        return self._shared_client

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **kwargs: Any) -> Any:
        (self._acknowledged.discard if no_ack else self._acknowledged.add)(queue)
        return super().basic_consume(queue, no_ack, *args, **kwargs)

    @property
    def active_queues(self) -> list[str]:
        """The queues whose lists are polled.

        Unlike in kombu, this includes acknowledged fanout queues, because the relay publishes to their lists.
        """
        fanout = self.active_fanout_queues - self._acknowledged
        return [queue for queue in dict.fromkeys(self._active_queues) if queue not in fanout]

    def _brpop_start(self, timeout: float | None = None) -> None:
        if self.fetch is None:
            super()._brpop_start(timeout)
        else:
            self.fetch.start()

    def _brpop_read(self, **options: Any) -> Any:
        return super()._brpop_read(**options) if self.fetch is None else self.fetch.read()

    def _on_connection_disconnect(self, connection: Any) -> None:
        if self.fetch is not None:
            self.fetch.disconnected(connection)
        super()._on_connection_disconnect(connection)

    def _do_restore_message(
        self, payload: Any, exchange: str, routing_key: str, pipe: Any, leftmost: bool = False
    ) -> None:
        """Restore a message within a transaction."""
        lists, message = self.prepare_restore(payload, exchange, routing_key)
        for key in lists:
            (pipe.lpush if leftmost else pipe.rpush)(key, message)

    def prepare_restore(self, payload: Any, exchange: str, routing_key: str) -> tuple[list[str], str]:
        """Return the target lists and the message marked as redelivered. Raise where kombu would drop it."""
        queues = self._lookup(exchange, routing_key)
        if not queues:
            raise LookupError(f"no queue is bound to exchange {exchange!r} with routing key {routing_key!r}")
        for table in (payload.get("headers"), payload["properties"].get("delivery_info")):
            if isinstance(table, dict):
                table["redelivered"] = True
        priority = self._get_message_priority(payload, reverse=False)
        return [self._q_for_pri(queue, priority) for queue in queues], dumps(payload)

    def put_back(self, message: Any) -> bool:
        """Push a message that has no unacked entry back to the front of its list. Return whether that worked."""
        info = message.delivery_info
        with contextlib.suppress(Exception):  # the caller is told by the result
            payload = message.serializable()
            priority = self._get_message_priority(payload, reverse=False)
            keys = [self._q_for_pri(queue, priority) for queue in self._lookup(info["exchange"], info["routing_key"])]
            with self.conn_or_acquire() as client:
                for key in keys:
                    client.rpush(key, dumps(payload))
            return bool(keys)
        return False

    def close(self) -> None:
        """Close the channel while it is still registered with the transport.

        kombu restores the result of a pending BRPOP through a registered channel, and this may be the only one.
        """
        transport = self.connection
        # Not after a failed close: the transport would loop forever trying to close it again.
        if not self.closed and transport is not None and self not in transport.channels:
            transport.channels.append(self)
        if self.lost_acks and not self.closed:
            self.qos.resend_acks()
        super().close()


class RedisPoller(kombu_redis.MultiChannelPoller):
    """A poller that also sends heartbeats and reads invalidation messages."""

    def maybe_refresh_binding_expiry(self) -> None:
        """Run periodic checks. kombu calls this once a second, or before each read without an event loop."""
        for channel in tuple(self._channels):
            sentinel.check_master(channel)
            if channel.fetch is not None:
                channel.fetch.heartbeat.check()
        super().maybe_refresh_binding_expiry()

    def get(self, callback: Any, timeout: float | None = None) -> None:
        """Wait for a message without an event loop, as on gevent. Nothing wakes this when a prefetch slot is freed."""
        if any(channel.active_queues and not channel.qos.can_consume() for channel in self._channels):
            timeout = min(timeout or FULL_POLL, FULL_POLL)
        super().get(callback, timeout)

    def on_readable(self, fileno: int) -> None:
        """Read invalidation messages on a channel at its prefetch limit, which kombu would mistake for EOF."""
        channel: Any
        channel, kind = self._fd_to_chan.get(fileno, (None, ""))
        if kind != "BRPOP" or channel.fetch is None or channel._in_poll or channel.qos.can_consume():
            super().on_readable(fileno)
            return
        connection = channel.client.connection
        try:
            channel.fetch.tracker.read_changes(connection)
        except channel.connection_errors:
            connection.disconnect()  # kombu reconnects when the channel has capacity


class RedisTransport(kombu_redis.Transport):
    """The Redis transport that uses this module's channel and poller."""

    Channel = RedisChannel

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cycle = RedisPoller()


class PermissionBackoff:
    """Slow down reconnects after permission errors. Celery would retry twenty times a second."""

    def __init__(self) -> None:
        self._count = 0
        self._last = 0.0

    def wait(self, error: BaseException) -> None:
        """Back off if the server denied a command. Shut the worker down if it is a Redis Cluster."""
        if is_cluster_error(error):
            log.critical("The broker is a Redis Cluster, which is not supported. Use a single primary or Sentinel.")
            raise WorkerShutdown(1)
        if not _is_permission_error(error):
            return
        self._count = self._count + 1 if time.monotonic() - self._last < CONSECUTIVE_WINDOW else 0
        if self._count > 1:
            log.error(
                "the broker keeps denying a command (%s); retrying. Run `celery -A yourapp harness check` to find "
                "the missing permission",
                error,
            )
        time.sleep(min(0.1 * 2**self._count, MAX_BACKOFF))
        self._last = time.monotonic()


def is_cluster_error(error: BaseException | None) -> bool:
    """Return whether the error, or its cause, is Redis Cluster rejecting keys from another slot."""
    if error is None:
        return False
    is_cluster = isinstance(error, ClusterCrossSlotError | MovedError) or "CROSSSLOT" in str(error)
    return is_cluster or is_cluster_error(error.__cause__)


def _is_permission_error(error: BaseException | None) -> bool:
    """Return whether the error or its cause is a permission error."""
    if error is None:
        return False
    in_script = isinstance(error, ResponseError) and "ACL failure" in str(error)
    return in_script or isinstance(error, NoPermissionError) or _is_permission_error(error.__cause__)
