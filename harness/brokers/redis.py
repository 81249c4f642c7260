"""Redis-protocol brokers: kombu's transport for consumers. No message is lost between its list and its outcome.

`Transport`, below, has all the classes. Each method says what kombu does in its place; `redis_fetch` has how a message
is taken from its list, `redis_heartbeats` how it comes back from a dead worker.
"""

import contextlib
import logging
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from celery.exceptions import WorkerShutdown
from kombu.transport import redis as kombu_redis
from kombu.transport import virtual
from kombu.utils.encoding import bytes_to_str
from kombu.utils.json import dumps, loads
from redis import Redis
from redis.exceptions import ClusterCrossSlotError, MovedError, NoPermissionError, RedisError, ResponseError

from harness.brokers import redis_backports, sentinel
from harness.brokers.messages import ExactMessage, NotesQueue
from harness.brokers.redis_fetch import Fetch, is_readable, noted_item, wrapped

log = logging.getLogger("harness")

#: Refusals within so many seconds count as one row of them.
SAME_ROW = 10.0
#: Seconds to wait after a refusal, at most.
LONGEST_WAIT = 5.0
#: Puts a noted message back. KEYS: kombu's hash and index of unacknowledged messages, then the lists. ARGV: tag,
#: message, LPUSH or RPUSH. Does nothing where the note is gone. Begins with a write that removes nothing: a full memory
#: refuses a script that begins with one which needs more of it.
GIVE_BACK = """
redis.call('HDEL', KEYS[1], '')
if redis.call('HEXISTS', KEYS[1], ARGV[1]) == 1 then
  for n = 3, #KEYS do redis.call(ARGV[3], KEYS[n], ARGV[2]) end
  redis.call('HDEL', KEYS[1], ARGV[1])
end
redis.call('ZREM', KEYS[2], ARGV[1])
"""


class Message(ExactMessage, virtual.Message):  # type: ignore[misc]
    """kombu's, acknowledged by the tag under which it was noted, not by the one that its sender gave it."""

    def __init__(self, payload: Any, channel: Any = None, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        if channel.fetch is not None and (tag := channel.fetch.tag_of(payload)):
            self.delivery_tag = tag


class QoS(kombu_redis.QoS):  # type: ignore[misc]
    """The notes of unacknowledged messages, as kombu keeps them: a hash, and an index by time."""

    waiting: list[Any] | None = None

    def append(self, message: Any, delivery_tag: Any) -> None:
        """Note the message as unacknowledged, unless its fetch has.

        kombu drops a message that it has popped and can't note: memory is full, the server has become a replica, the
        connection breaks. Here it is put back. Where the server refuses that as well, this worker does the job.
        """
        if self.channel.fetch is not None and self.channel.fetch.has_noted(delivery_tag):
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
            "the broker took no note of message %s (%r), nor takes it back: it is worked on here, and is lost if this "
            "worker dies before it ends",
            delivery_tag,
            failed,
        )
        virtual.QoS.append(self, message, delivery_tag)

    def _remove_from_indices(self, delivery_tag: Any, pipe: Any = None) -> Any:
        """Remove a note by plain commands, in one round trip.

        kombu does it in a transaction. Redis 7.0 refuses whatever is in one while its memory is full, so that nothing
        would ever be removed.
        """
        if pipe is not None:
            return super()._remove_from_indices(delivery_tag, pipe)
        return self._remove(delivery_tag)

    def _remove(self, *tags: Any) -> Any:
        with self.channel.conn_or_acquire() as client:
            # The notes first. An entry of the index without a note does no harm: whoever would restore it removes it.
            plain = client.pipeline(transaction=False)
            return plain.hdel(self.unacked_key, *tags).zrem(self.unacked_index_key, *tags)

    @contextlib.contextmanager
    def acknowledged_together(self) -> Iterator[None]:
        """Remove the notes of all messages that are acknowledged in this block in one round trip, at its end."""
        self.waiting = []
        try:
            yield
        finally:
            tags, self.waiting = self.waiting, None
            if tags:
                self._remove(*tags).execute()

    def ack(self, delivery_tag: Any) -> None:
        """Remove a note, at once or at the end of the channel's `acknowledged_together`."""
        if self.waiting is None:
            super().ack(delivery_tag)
        else:
            self.waiting.append(delivery_tag)
            virtual.QoS.ack(self, delivery_tag)

    def restore_by_tag(self, tag: Any, client: Any = None, leftmost: bool = False) -> None:
        """Put a noted message back into its list, such as one that a dead worker held.

        kombu's worker ends over a note that it can't read. Here its item is put back as it was found, or the note
        stays. And kombu begins anew whenever a message is noted or acknowledged meanwhile: a large one is never put
        back then under load, and its worker does nothing else.
        """
        with self.channel.conn_or_acquire(client) as connected:
            try:
                if self.channel.fetch is None:  # the server refuses scripts
                    super().restore_by_tag(tag, connected, leftmost)
                else:
                    self._restore_by_script(connected, tag, leftmost)
            except (RedisError, OSError):
                raise
            except Exception as error:  # reading a note may raise what any of kombu's own types does
                self._restore_item(connected, tag, error)

    def _restore_by_script(self, client: Any, tag: Any, leftmost: bool) -> None:
        channel = self.channel
        if (held := client.hget(self.unacked_key, tag)) is None:
            self._remove_from_indices(tag).execute()
            return
        lists, message = channel.to_restore(*loads(bytes_to_str(held)))
        keys = [f"{channel.global_keyprefix}{key}" for key in (self.unacked_key, self.unacked_index_key, *lists)]
        client.eval(GIVE_BACK, len(keys), *keys, tag, message, "LPUSH" if leftmost else "RPUSH")

    def _restore_item(self, client: Any, tag: Any, error: Exception) -> None:
        held = client.hget(self.unacked_key, tag)
        if held is None:
            return
        found = noted_item(held)
        if found is None:
            text = "the broker holds an unacknowledged message that can't be given back, and stays (%s): %r"
            log.error(text, tag, error)
            return
        item, queue = found
        with client.pipeline(transaction=True) as pipe:
            pipe.zrem(self.unacked_index_key, tag)
            pipe.hdel(self.unacked_key, tag)
            pipe.rpush(queue, item if is_readable(item) else wrapped(item, queue))
            pipe.execute()


class _Readable:
    """Goes before a client's class: an item that kombu pops and can't read becomes a message without headers."""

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
    """redis-py's client."""


class PrefixedClient(_Readable, kombu_redis.PrefixedStrictRedis):  # type: ignore[misc]
    """kombu's client for the transport option `global_keyprefix`."""


class Channel(NotesQueue, redis_backports.Channel):  # type: ignore[misc]
    """kombu's, with messages taken by `fetch`. That is None, and kombu's own way is used, where the server refuses the
    script or nothing is acknowledged.
    """

    Message = Message
    QoS = QoS
    #: False: always kombu's own way, in two steps. For tests that show what it loses.
    in_one_step = True
    #: Else a worker that is cut off from the server waits for ever for an answer. The project's own options win.
    socket_timeout, socket_connect_timeout = 10.0, 5.0
    fetch: Fetch | None = None
    _only_client: Any = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: The queues whose messages are acknowledged.
        self._acknowledged: set[str] = set()
        super().__init__(*args, **kwargs)
        if self.ack_emulation and self.in_one_step:
            self.fetch = Fetch(self)

    def acknowledged_together(self) -> contextlib.AbstractContextManager[None]:
        """See `QoS.acknowledged_together`."""
        return self.qos.acknowledged_together()  # type: ignore[no-any-return]

    def _get_client(self) -> Any:
        super()._get_client()  # refuses a redis-py that is too old
        if self.global_keyprefix:
            return partial(PrefixedClient, sep=self.sep, global_keyprefix=self.global_keyprefix)
        return partial(Client, sep=self.sep)

    def _create_client(self, asynchronous: bool = False) -> Any:
        """One client for as long as the pool of connections is the same.

        kombu makes one for nearly every command, which costs more than the command: the client registers some two
        hundred callbacks. It holds nothing but the pool.
        """
        if asynchronous:
            return super()._create_client(asynchronous=True)
        if self._only_client is None or self._only_client.connection_pool is not self.pool:
            self._only_client = super()._create_client()
        return self._only_client

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **kwargs: Any) -> Any:
        (self._acknowledged.discard if no_ack else self._acknowledged.add)(queue)
        return super().basic_consume(queue, no_ack, *args, **kwargs)

    @property
    def active_queues(self) -> list[str]:
        """The queues whose lists are read: also those that a fanout exchange feeds, if messages are acknowledged.

        To kombu such a queue is a subscription alone; what the relay sends to that queue, and no other, is in the list
        of its name.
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
        """Put a message back into its list, within a transaction."""
        lists, message = self.to_restore(payload, exchange, routing_key)
        for key in lists:
            (pipe.lpush if leftmost else pipe.rpush)(key, message)

    def to_restore(self, payload: Any, exchange: str, routing_key: str) -> tuple[list[str], str]:
        """The lists that a message goes back to, and the message, marked as redelivered.

        kombu drops one that has no place for that mark, or for whose exchange it finds no queue.
        """
        queues = self._lookup(exchange, routing_key)
        if not queues:
            raise LookupError(f"no queue is bound to exchange {exchange!r} by {routing_key!r} any more")
        for table in (payload.get("headers"), payload["properties"].get("delivery_info")):
            if isinstance(table, dict):
                table["redelivered"] = True
        priority = self._get_message_priority(payload, reverse=False)
        return [self._q_for_pri(queue, priority) for queue in queues], dumps(payload)

    def put_back(self, message: Any) -> bool:
        """Put a message that could not be noted back to where it is popped next. False where that fails, too."""
        info = message.delivery_info
        with contextlib.suppress(Exception):
            payload = message.serializable()
            priority = self._get_message_priority(payload, reverse=False)
            keys = [self._q_for_pri(queue, priority) for queue in self._lookup(info["exchange"], info["routing_key"])]
            with self.conn_or_acquire() as client:
                for key in keys:
                    client.rpush(key, dumps(payload))
            return bool(keys)
        return False

    def close(self) -> None:
        """Close the channel; the transport knows it until then.

        A consumer that is cancelled leaves its last BRPOP waiting at the server. kombu reads the reply when it closes
        the channel, and gives a message in it back through one of the transport's channels: this one may be the only
        one, and is no longer among them.
        """
        transport = self.connection
        # Not after an earlier close that has failed half-way: it would do nothing, and the transport, which closes all
        # channels that it knows, would never end.
        if not self.closed and transport is not None and self not in transport.channels:
            transport.channels.append(self)
        super().close()


class Poller(redis_backports.Poller):  # type: ignore[misc]
    """kombu's, which finds the channel of a socket that can be read."""

    def maybe_refresh_binding_expiry(self) -> None:
        """Send heartbeats, too: kombu calls this once a second, or at each read where there is no event loop."""
        for channel in tuple(self._channels):
            sentinel.check_master(channel)
            if channel.fetch is not None:
                channel.fetch.heartbeat.check()
        super().maybe_refresh_binding_expiry()

    def on_readable(self, fileno: int) -> None:
        """Read what the server reports to a channel that may take no more messages.

        kombu takes whatever comes then for the end of the connection, and cuts it.
        """
        channel: Any
        channel, kind = self._fd_to_chan.get(fileno, (None, ""))
        if kind != "BRPOP" or channel.fetch is None or channel._in_poll or channel.qos.can_consume():
            super().on_readable(fileno)
            return
        connection = channel.client.connection
        try:
            channel.fetch.tracker.read_changes(connection)
        except channel.connection_errors:
            connection.disconnect()  # kombu connects again when the channel may take more


class Transport(redis_backports.Transport):  # type: ignore[misc]
    """kombu's, with these classes."""

    Channel = Channel

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cycle = Poller()


class Refusals:
    """Slows down a consumer whose user lacks a right: Celery connects again at once, twenty times in a second."""

    def __init__(self) -> None:
        self._count, self._last = 0, 0.0

    def wait(self, error: BaseException) -> None:
        """Back off if the server denied a command. Shut the worker down if it is a Redis Cluster."""
        if is_cluster_error(error):
            log.critical("The broker is a Redis Cluster, which is not supported. Use a single primary or Sentinel.")
            raise WorkerShutdown(1)
        if not _is_refusal(error):
            return
        self._count = self._count + 1 if time.monotonic() - self._last < SAME_ROW else 0
        if self._count > 1:
            log.error(
                "the broker goes on to refuse what a worker needs (%s): `celery -A yourapp harness check` names a "
                "right that is missing; the worker goes on trying",
                error,
            )
        time.sleep(min(0.1 * 2**self._count, LONGEST_WAIT))
        self._last = time.monotonic()


def is_cluster_error(error: BaseException | None) -> bool:
    """Return whether the error, or its cause, is Redis Cluster rejecting keys from another slot."""
    if error is None:
        return False
    is_cluster = isinstance(error, ClusterCrossSlotError | MovedError) or "CROSSSLOT" in str(error)
    return is_cluster or is_cluster_error(error.__cause__)


def _is_refusal(error: BaseException | None) -> bool:
    """Does the server, here or in a cause, say that a right is missing?"""
    if error is None:
        return False
    in_script = isinstance(error, ResponseError) and "ACL failure" in str(error)
    return in_script or isinstance(error, NoPermissionError) or _is_refusal(error.__cause__)
