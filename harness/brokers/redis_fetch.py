"""Pop messages from Redis and record them as unacknowledged in one atomic script.

kombu uses two commands, so a process that dies between them loses the message. The script writes the same entry to
kombu's `unacked` hash, under a tag that identifies the consumer for `redis_heartbeats`.
"""

import base64
import hashlib
import json
import logging
import os
import re
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from queue import Empty
from time import monotonic, time
from typing import Any, ClassVar
from uuid import uuid4

from kombu.utils.json import loads
from redis.exceptions import NoPermissionError, NoScriptError, ResponseError

from harness.brokers.messages import as_bytes
from harness.brokers.redis_heartbeats import ChannelHeartbeat

log = logging.getLogger("harness")

#: Pop a batch from the first non-empty list. KEYS: the unacked hash and index, then the lists. ARGV: tag, time, each
#: list's `entry_suffix`, batch size. Returns nil, or (list number, 1, items) recorded under `tag`, `tag.2` and so on,
#: or (list number, 0, item) for a malformed item that was left in place. The pop comes first, because at maxmemory
#: Redis rejects a script whose first write allocates. EXISTS registers the keys for client tracking, in chunks that fit
#: Lua's stack.
FETCH = """
local found = {}
for n = 3, #KEYS do
  for i = 1, tonumber(ARGV[#ARGV]) do
    local item = redis.call('RPOP', KEYS[n])
    if not item then break end
    local tag, noted = i == 1 and ARGV[1] or ARGV[1] .. '.' .. i, nil
    if string.byte(item) == 123 and string.byte(item, -1) == 125 and string.find(item, '"delivery_tag"', 1, true) then
      noted = redis.pcall('HSET', KEYS[1], tag, '[' .. item .. ARGV[n])
      if type(noted) == 'number' then
        noted = redis.pcall('ZADD', KEYS[2], ARGV[2], tag)
        if type(noted) ~= 'number' then redis.call('HDEL', KEYS[1], tag) end
      end
    end
    if type(noted) ~= 'number' then
      redis.call('RPUSH', KEYS[n], item)
      if i == 1 then return noted or {n - 2, 0, item} end
      break
    end
    found[i] = item
  end
  if found[1] then return {n - 2, 1, unpack(found)} end
end
for n = 3, #KEYS, 1000 do redis.call('EXISTS', unpack(KEYS, n, math.min(n + 999, #KEYS))) end
return false
"""
SHA = hashlib.sha1(FETCH.encode(), usedforsecurity=False).hexdigest()
#: Pop the malformed item that FETCH left. KEYS: hash, index, list. ARGV: tag, time, item, unacked entry. Returns 0 if
#: another consumer took it first.
TAKE = """
if redis.call('LINDEX', KEYS[3], -1) ~= ARGV[3] then return 0 end
redis.call('RPUSH', KEYS[3], redis.call('RPOP', KEYS[3]))
redis.call('HSET', KEYS[1], ARGV[1], ARGV[4])
redis.call('ZADD', KEYS[2], ARGV[2], ARGV[1])
redis.call('RPOP', KEYS[3])
return 1
"""
#: Matches errors from a server that lacks scripts or denies this one.
_SCRIPT_DENIED = re.compile(r"unknown command|ACL failure|can't run this command|no permissions")

#: Seconds between polls of all lists, regardless of client tracking.
FETCH_ALL_AFTER = 1.0
#: The polling interval in seconds without client tracking.
DELAY = 0.1
#: Both intervals double at this many lists, where one fetch takes over 0.1 s.
MANY_LISTS = 10_000

#: Seconds between searches for lost fetches, and until each is forgotten.
SEARCH_EVERY = 10.0
SEARCH_FOR = 300.0
MAX_LOST = 4000
#: The maximum batch size.
MAX_BATCH = 64
#: Seconds after a delivery for which a well-stocked worker waits for more room. A fetch costs the same for any batch.
COLLECT = 0.05


class Fetch:
    """Replace one channel's `_brpop_start` and `_brpop_read`."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.tracker = ListTracker(f"{channel.global_keyprefix}{channel.unacked_key}_nothing")
        self.lost = LostFetches(channel)
        self.heartbeat = ChannelHeartbeat(channel)
        # The fetch in progress: tag, batch size, delay command, and the key and queue of each list.
        self._tag = ""
        self._batch_size = 0
        self._delay: tuple[Any, ...] = ()
        self._lists: list[tuple[str, str]] = []
        #: The server has not cached the script.
        self._send_script = False
        #: The message that is being delivered, and its tag.
        self._delivering: tuple[dict[str, Any], str] | None = None
        #: Returns whether each of the worker's processes already has its next task.
        self.is_stocked: Callable[[], bool] = lambda: False
        self._collect_until = 0.0

    def start(self) -> None:
        """Send a fetch if one is due. kombu calls this repeatedly while none is in progress."""
        if monotonic() < self._collect_until and self.is_stocked():
            return
        channel = self.channel
        connection = self.channel.client.connection
        self.lost.search_if_due()
        self.tracker.prepare(connection, channel.active_queues)
        if not self.tracker.is_due():
            return
        queues = channel._queue_cycle.consume(len(channel.active_queues))
        lists = [(channel._q_for_pri(queue, step), queue) for step in channel.priority_steps for queue in queues]
        self._lists = self.tracker.choose([(f"{channel.global_keyprefix}{key}", queue) for key, queue in lists])
        if not self._lists:
            return
        self._tag = self.heartbeat.new_tag()
        self._batch_size = self._get_batch_size()
        self._delay = self.tracker.delay_command()
        keys = self._keys(*(key for key, _ in self._lists))
        script = ("EVAL", FETCH) if self._send_script else ("EVALSHA", SHA)
        ends = (entry_suffix(queue) for _, queue in self._lists)
        fetch = (*script, len(keys), *keys, self._tag, time(), *ends, self._batch_size)
        channel._in_poll = connection
        channel._brpop_sent_at = monotonic()
        commands = connection.pack_commands([self._delay, fetch] if self._delay else [fetch])
        connection.send_packed_command(commands, check_health=False)

    def read(self) -> bool:
        """Handle a readable socket. Raises Empty if no message was delivered."""
        channel = self.channel
        connection = self.channel.client.connection
        try:
            if not channel._in_poll:
                self.tracker.read_changes(connection)
                raise Empty
            queue, items = self._read_reply(connection)
        except Empty:
            raise
        except ResponseError:
            # A command after the fetch failed, so its messages are in the unacked hash but were not delivered.
            self.lost.add(*self._tags(self._batch_size))
            raise
        except BaseException:
            # A half-read reply would be mistaken for the next one.
            connection.disconnect()
            self.lost.search()
            raise
        finally:
            channel._in_poll = None
            channel._flush_brpop_reauth()
        tags = self._tags(len(items))
        if channel._closing or queue not in channel.connection._callbacks:
            self.lost.add(*tags)
            self.lost.search()
            raise Empty
        channel._queue_cycle.rotate(queue)
        self._collect_until = monotonic() + COLLECT
        for number, item in enumerate(items):
            try:
                self._deliver(item, queue, tags[number])
            except BaseException:
                self.lost.add(*tags[number + 1 :])
                raise
        return True

    def _tags(self, count: int) -> list[str]:
        """Return the tags of the first `count` messages of this fetch."""
        return [self._tag, *(f"{self._tag}.{number}" for number in range(2, count + 1))]

    def _get_batch_size(self) -> int:
        """Return the batch size, sharing the free prefetch capacity among the queues."""
        qos = self.channel.qos
        if "can_consume" in vars(qos):
            return 1  # `worker_disable_prefetch` has replaced can_consume
        capacity = qos.can_consume_max_estimate()
        return min(max(1, (MAX_BATCH if capacity is None else capacity) // len(self.channel.active_queues)), MAX_BATCH)

    def _deliver(self, payload: dict[str, Any], queue: str, tag: str) -> None:
        self._delivering = payload, tag
        self.channel.connection._deliver(payload, queue)
        if self._delivering is not None:  # a no_ack consumer
            self._delivering = None
            self.channel.qos._remove_from_indices(tag).execute()

    def disconnected(self, connection: Any) -> None:
        """Mark a fetch in progress on `connection` as lost."""
        if self.channel._in_poll is connection and connection.pid == os.getpid():
            self.lost.add(*self._tags(self._batch_size))

    def get_tag(self, payload: Any) -> str | None:
        """Return the tag of `payload` if it is the message being delivered."""
        return self._delivering[1] if self._delivering is not None and self._delivering[0] is payload else None

    def has_recorded(self, delivery_tag: Any) -> bool:
        """Return whether this fetch already recorded the message as unacknowledged. Call it once per message."""
        if self._delivering is None or self._delivering[1] != delivery_tag:
            return False
        self._delivering = None
        return True

    def _read_reply(self, connection: Any) -> tuple[str, list[dict[str, Any]]]:
        """Return the queue and its fetched messages, all readable and recorded as unacknowledged. Raises Empty."""
        try:
            if self._delay:
                self.tracker.read_delay(connection)
            reply = connection.read_response()
        except NoScriptError:
            self._send_script = True
            raise Empty from None
        except ResponseError as error:
            if str(error).startswith("BUSY "):  # another script is running
                self.tracker.pause()
            elif isinstance(error, NoPermissionError) or _SCRIPT_DENIED.search(str(error)):
                self._fall_back_to_kombu(error)
            else:
                raise
            raise Empty from None
        self._send_script = False
        if not reply:
            self.tracker.record_reply(connection, None)
            raise Empty
        number, recorded, *items = reply
        key, queue = self._lists[number - 1]
        self.tracker.record_reply(connection, key)
        if recorded:
            return queue, [
                self._parse(connection, *one, queue) for one in zip(self._tags(len(items)), items, strict=True)
            ]
        [item] = items  # it is still in its list
        message = item if is_readable(item) else wrapped(item, queue)
        take = (TAKE, 3, *self._keys(key), self._tag, time(), item, build_entry(message, queue))
        connection.send_command("EVAL", *take, check_health=False)
        if not connection.read_response():
            raise Empty
        return queue, [loads(message)]

    def _parse(self, connection: Any, tag: str, item: bytes, queue: str) -> dict[str, Any]:
        """Parse an item. If it is unreadable, wrap it and update its unacked entry."""
        if (envelope := _parse_envelope(item)) is not None:
            return envelope
        message = wrapped(item, queue)
        connection.send_command("HSET", self._keys()[0], tag, build_entry(message, queue), check_health=False)
        connection.read_response()
        return dict(loads(message))

    def _keys(self, *lists: str) -> list[str]:
        channel = self.channel
        prefix = channel.global_keyprefix
        return [f"{prefix}{channel.unacked_key}", f"{prefix}{channel.unacked_index_key}", *lists]

    def _fall_back_to_kombu(self, error: ResponseError) -> None:
        log.warning(
            "the broker rejected the fetch script (%s). Messages are now popped and recorded in two steps, and are "
            "lost if the worker is killed in between. Grant these commands to the broker's user: ACL SETUSER ... "
            "+eval +evalsha +rpop +rpush +lpush +lindex +hget +hset +hdel +hexists +zadd +zrem +exists",
            error,
        )
        self.channel.fetch = None


class ListTracker:
    """Decide when to fetch and from which lists, since Redis has no blocking peek.

    With RESP3, client tracking reports changes. Otherwise a BRPOP on the unused `empty_key` delays each fetch.
    """

    def __init__(self, empty_key: str) -> None:
        self.empty_key = empty_key
        self._socket: Any = None
        self._queues: list[str] = []
        self._is_tracking = False
        self._can_delay = True
        self._found_nothing = False
        self._fetch_all_at = 0.0
        self._paused_until = 0.0
        #: The keys that changed since they were last empty, or None until all have been empty once.
        self._changed: set[str] | None = None
        #: The keys of the fetch in progress, and whether it covers all lists.
        self._fetched: tuple[set[str], bool] = set(), True

    def prepare(self, connection: Any, queues: list[str]) -> None:
        """Reset the state if the connection or the queues have changed."""
        if self._queues != queues:
            self._queues = queues
            self._changed = None
            self._fetch_all_at = 0.0
        if self._socket is connection._sock:
            return
        self._found_nothing = False
        self._is_tracking = False
        self._changed = None
        if str(getattr(connection, "protocol", 2)) == "3":
            connection._parser.set_invalidation_push_handler(self._on_change)
            try:
                connection.send_command("CLIENT", "TRACKING", "ON", "NOLOOP", check_health=False)
                connection.read_response()
                self._is_tracking = True
            except ResponseError as error:
                log.info("the broker does not support client tracking (%s): polling every %g s", error, DELAY)
        self._socket = connection._sock

    def is_due(self) -> bool:
        """Return whether a fetch is due."""
        now = monotonic()
        if now < self._paused_until:
            return False
        if now >= self._fetch_all_at:
            return True
        return self._changed != set() if self._is_tracking else self._can_delay or not self._found_nothing

    def pause(self) -> None:
        """Suspend fetching for one polling interval."""
        self._paused_until = monotonic() + FETCH_ALL_AFTER

    def choose(self, lists: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return the `(key, queue)` pairs to fetch from, omitting lists known to be empty."""
        changed = self._changed
        if changed is None or monotonic() >= self._fetch_all_at:
            self._fetched = {key for key, _ in lists}, True
            return lists
        self._fetched = {key for key, _ in lists if key in changed}, False
        changed &= self._fetched[0]
        return [(key, queue) for key, queue in lists if key in changed]

    def delay_command(self) -> tuple[Any, ...]:
        """Return the command that delays the next fetch, or an empty tuple."""
        if self._found_nothing and self._can_delay and not self._is_tracking:
            return ("BRPOP", self.empty_key, self._scale_interval(DELAY))
        return ()

    def read_delay(self, connection: Any) -> None:
        """Read the reply to `delay_command`."""
        try:
            connection.read_response()
        except ResponseError as error:
            self._can_delay = False
            log.warning("the broker rejected BRPOP (%s): polling every %g s", error, FETCH_ALL_AFTER)

    def record_reply(self, connection: Any, found: str | None) -> None:
        """Record that a fetch took messages from the list `found`, or found none."""
        keys, are_all = self._fetched
        self._found_nothing = found is None
        if are_all:
            self._fetch_all_at = monotonic() + self._scale_interval(FETCH_ALL_AFTER)
        if found is not None:
            if self._changed is not None:
                self._changed.add(found)  # there may be more
        elif self._is_tracking:
            self._changed = set() if are_all else (self._changed or set()) - keys
            if connection.can_read(timeout=0):
                self.read_changes(connection)

    def read_changes(self, connection: Any) -> None:
        """Drain all invalidation messages, because buffered data does not wake the event loop."""
        while True:
            connection.read_response(push_request=True)
            if not connection.can_read(timeout=0):
                return

    def _on_change(self, report: Any) -> None:
        keys = report[1]
        if keys is None:  # all of them, as after FLUSHALL
            self._changed = None
        elif self._changed is not None:
            self._changed.update(key.decode("utf-8", "replace") if isinstance(key, bytes) else key for key in keys)

    def _scale_interval(self, seconds: float) -> float:
        return seconds * (1 + len(self._fetched[0]) / MANY_LISTS)


class LostFetches:
    """Restore messages taken by fetches whose reply never arrived.

    The server may run such a fetch long after the connection broke, so the search is repeated.
    """

    #: Maps (broker, key prefix, hash name) to tags and their search deadlines.
    _by_broker: ClassVar[dict[tuple[str, str, str], dict[str, float]]] = {}

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        broker = channel.connection.client.as_uri(), channel.global_keyprefix, channel.unacked_key
        self._tags = self._by_broker.setdefault(broker, {})
        self._next_search = 0.0

    def add(self, *tags: str) -> None:
        """Register tags. On overflow, the oldest are left to the visibility timeout."""
        self._tags |= dict.fromkeys(tags, monotonic() + SEARCH_FOR)
        for tag in list(self._tags)[:-MAX_LOST]:
            self._tags.pop(tag, None)

    def search_if_due(self) -> None:
        """Search if the interval has passed."""
        if self._tags and monotonic() >= self._next_search:
            self.search()

    def search(self) -> None:
        """Restore the lost messages. Broker errors leave them for the next search."""
        self._next_search = monotonic() + SEARCH_EVERY
        for _ in range(2):  # the pool's connection may be the one that broke
            with suppress(*self.channel.connection_errors, self.channel.ResponseError):
                self._restore()
                return

    def _restore(self) -> None:
        channel = self.channel
        now = monotonic()
        tags = list(self._tags)
        if not tags:
            return
        with channel.conn_or_acquire() as client, client.pipeline(transaction=False) as pipe:
            for tag in tags:
                pipe.hexists(f"{channel.global_keyprefix}{channel.unacked_key}", tag)
            recorded = pipe.execute()
        for tag, is_recorded in zip(tags, recorded, strict=True):
            if is_recorded:
                channel.qos.restore_by_tag(tag)
            if is_recorded or now >= self._tags.get(tag, now):
                self._tags.pop(tag, None)


# List items


def is_readable(item: bytes | str) -> bool:
    """Return whether kombu can parse this list item without crashing the worker."""
    return _parse_envelope(item) is not None


def _parse_envelope(item: bytes | str) -> dict[str, Any] | None:
    try:
        # Decode first: given bytes, json also accepts encodings that kombu does not.
        text = item.decode("utf-8") if isinstance(item, bytes) else item
        # kombu's slower parser differs only for its type markers, which may be escaped.
        data = as_bytes(item)
        envelope: dict[str, Any] = loads(text) if b"__type__" in data or b"\\u" in data else json.loads(text)
        properties = envelope["properties"]
        info = properties["delivery_info"]
        body = envelope["body"]
        tag = properties["delivery_tag"]
        exchange = info["exchange"]
        routing_key = info["routing_key"]
        content_type = envelope.get("content-type")
        encoding = envelope.get("content-encoding")
        if (body_encoding := properties.get("body_encoding")) == "base64":
            base64.b64decode(body, validate=True)
        elif body_encoding not in (None, ""):
            return None
        is_valid = (
            type(body) is type(tag) is type(exchange) is type(routing_key) is str
            and (content_type is None or type(content_type) is str)
            and (encoding is None or type(encoding) is str)
            and isinstance(envelope.get("headers"), dict | None)
        )
    except Exception:  # kombu's type decoders can raise anything
        return None
    return envelope if is_valid else None


def wrapped(item: bytes | str, queue: str) -> bytes:
    """Wrap an unreadable item as the body of a message without headers."""
    properties = {
        "body_encoding": "base64",
        "delivery_tag": str(uuid4()),
        "delivery_mode": 2,
        "delivery_info": {"exchange": "", "routing_key": queue},
        "priority": 0,
    }
    envelope = {
        "body": base64.b64encode(as_bytes(item)).decode("ascii"),
        "content-type": "application/data",
        "content-encoding": "binary",
        "headers": {},
        "properties": properties,
    }
    return json.dumps(envelope).encode("ascii")


def build_entry(message: bytes, queue: str) -> bytes:
    """Build an entry for kombu's unacked hash: `[message, exchange, routing key]` as JSON."""
    return b"[" + message + entry_suffix(queue).encode()


@lru_cache(maxsize=100_000)
def entry_suffix(queue: str) -> str:
    """Return the end of an unacked entry, which routes its message to `queue` through the default exchange."""
    return f', "", {json.dumps(queue)}]'


def parse_entry(entry: bytes | str) -> tuple[bytes, str] | None:
    """Return the item and queue of an unacked entry, or None if `FETCH` did not write it."""
    data = as_bytes(entry)
    begin = b', "", '
    at = data.rfind(begin)
    with suppress(ValueError):
        queue: Any = json.loads(data[at + len(begin) : -1])
        if at > 0 and data.startswith(b"[") and isinstance(queue, str) and data == build_entry(data[1:at], queue):
            return data[1:at], queue
    return None
