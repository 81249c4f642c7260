"""Ingest Redis streams through a consumer group. Requires Redis 7 or Valkey."""

import json
import logging
import os
import platform
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Literal

from redis import Redis
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError, ResponseError

from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.core.callables import reject_async, require_value
from harness.core.errors import UsageError
from harness.core.text import masked
from harness.failures.failure import Failure, Kind
from harness.features.sources.readers import RAW_BYTE
from harness.features.sources.subscription import (
    Backlog,
    HeldMessage,
    Origin,
    Source,
    Subscription,
    read_message,
    remaining_bytes,
    unreadable,
)
from harness.outcomes.outcome import JobDead, Reclaimed
from harness.runtime import Runtime

log = logging.getLogger("harness")

#: The maximum seconds that a read blocks, and so delays shutdown.
MAX_BLOCK = 0.5
#: A consumer that is idle this long with nothing pending is removed.
GONE_AFTER = timedelta(hours=1)
#: The entries, and the bytes, after which one step of a sweep stops claiming.
_CLAIM_BATCH = 20
_CLAIM_BYTES = 2**20
#: The metadata fields added to an entry in the dead-letter stream.
METADATA_FIELDS = (
    "harness_stream",
    "harness_group",
    "harness_id",
    "harness_consumer",
    "harness_deliveries",
    "harness_error",
)

#: Read new entries without blocking. ARGV: group, consumer, maximum entries, maximum bytes.
_READ_MORE = """
local found, bytes = {}, 0
while #found < tonumber(ARGV[3]) and bytes < tonumber(ARGV[4]) do
  local answer = redis.call('XREADGROUP', 'GROUP', ARGV[1], ARGV[2], 'COUNT', 1, 'STREAMS', KEYS[1], '>')
  if not answer then break end
  local entry = answer[1][2][1]
  for _, part in ipairs(entry[2]) do bytes = bytes + #part end
  found[#found + 1] = entry
end
return found
"""
#: Claim idle entries. ARGV: group, consumer, minimum idle ms, first ID, maximum entries, owner or "", delivery
#: increment, maximum bytes. Trimmed entries are not claimed, because XCLAIM would silently drop them.
_CLAIM = """
local ask = {'XPENDING', KEYS[1], ARGV[1], 'IDLE', ARGV[3], ARGV[4], '+', ARGV[5]}
if ARGV[6] ~= '' then ask[#ask + 1] = ARGV[6] end
local found, bytes = {}, 0
for _, row in ipairs(redis.call(unpack(ask))) do
  if bytes >= tonumber(ARGV[8]) then break end
  local entry = redis.call('XRANGE', KEYS[1], row[1], row[1])[1]
  if entry then
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, row[1], 'RETRYCOUNT', row[4] + ARGV[7], 'JUSTID')
    for _, part in ipairs(entry[2]) do bytes = bytes + #part end
  end
  found[#found + 1] = {row[1], row[2], row[3], row[4], entry and entry[2] or false}
end
return found
"""
#: Set the idle time of entries that this consumer still owns. ARGV: group, consumer, idle ms, delivery decrement, IDs.
_SET_IDLE = """
for i = 5, #ARGV do
  local row = redis.call('XPENDING', KEYS[1], ARGV[1], ARGV[i], ARGV[i], 1, ARGV[2])[1]
  if row and redis.call('XRANGE', KEYS[1], ARGV[i], ARGV[i])[1] then
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, ARGV[i], 'IDLE', ARGV[3],
      'RETRYCOUNT', math.max(row[4] - ARGV[4], 0), 'JUSTID')
  end
end
"""
#: Remove idle consumers with nothing pending. This must be atomic, because XGROUP DELCONSUMER drops pending entries.
#: ARGV: group, idle ms.
_REMOVE_GONE = """
for _, row in ipairs(redis.call('XINFO', 'CONSUMERS', KEYS[1], ARGV[1])) do
  local about = {}
  for i = 1, #row, 2 do about[row[i]] = row[i + 1] end
  if about['pending'] == 0 and about['idle'] > tonumber(ARGV[2]) then
    redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], about['name'])
  end
end
"""


@dataclass(frozen=True, slots=True)
class StreamEntry:
    """A stream entry delivered to a consumer group.

    Attributes:
        id: The entry ID.
        fields: The (name, value) pairs in order, or None if the entry was trimmed from the stream.
        deliveries: The number of earlier deliveries.
        consumer: The consumer that last received it.
        idle: Seconds since that delivery.
        error: The exception from its last allowed delivery, set by `reclaim_stale`.
    """

    id: str
    fields: tuple[tuple[bytes, bytes], ...] | None
    deliveries: int = 0
    consumer: str = ""
    idle: float = 0.0
    error: Exception | None = None


@dataclass(frozen=True, kw_only=True)
class RedisStream(Origin):
    """A Redis stream: `harness.source("orders", RedisStream(url=…, stream=…, group=…), job=…)`.

    The default job ID is `<stream>/<entry ID>@<source name>`.

    Args:
        url: The server's URL.
        stream: The stream's key.
        group: The consumer group, which is created if necessary.
        start: Where a new group starts: "0" for the whole stream, "$" for new entries.
        body: The field that holds the body. The others become headers. With None, the body is an object of all fields.
        min_idle: Seconds after which an unacknowledged entry is claimed from its consumer.
        sweep_every: Seconds between checks for such entries. Must be less than `min_idle`.
        max_deliveries: Deliveries without an outcome before an entry becomes a dead letter.
        dead_letter_stream: A stream that also gets a copy of each entry that cannot be ingested.
        dead_letters_kept: The retention of that stream.

    Raises:
        UsageError: An argument is invalid.
    """

    reclaims = True
    assigns_ids = True

    url: str = field(repr=False)
    stream: str
    group: str
    start: Literal["0", "$"] = "0"
    body: str | None = None
    min_idle: float = 60.0
    sweep_every: float = 30.0
    max_deliveries: int = 5
    dead_letter_stream: str | None = None
    dead_letters_kept: timedelta = timedelta(days=30)

    def __post_init__(self) -> None:
        for name in ("url", "stream", "group"):
            if not isinstance(getattr(self, name), str) or not getattr(self, name):
                raise UsageError(f"RedisStream: {name}= must be a non-empty string.")
        if self.start not in ("0", "$"):
            raise UsageError(
                f'RedisStream: start={self.start!r}. Expected "0" (the whole stream) or "$" (new entries).'
            )
        if not self.min_idle > self.sweep_every > MAX_BLOCK:
            raise UsageError(
                f"RedisStream: min_idle={self.min_idle:g} must be longer than sweep_every={self.sweep_every:g}, which "
                f"must exceed the read timeout ({MAX_BLOCK:g} s). Otherwise entries in progress would be claimed."
            )
        if self.max_deliveries < 1:
            raise UsageError(f"RedisStream: max_deliveries={self.max_deliveries}. It must be at least 1.")
        if self.dead_letter_stream == self.stream:
            raise UsageError(
                "RedisStream: dead_letter_stream= must differ from stream=, or dead letters would be read again."
            )

    def __str__(self) -> str:
        return f"Redis stream {self.stream}, group {self.group}, {masked(self.url)}"

    @property
    def reads(self) -> object:
        return "stream", self.url, self.stream, self.group

    def message(self, entry: StreamEntry, queue: str) -> Message:
        """Convert an entry to a message. It keeps invalid UTF-8, which `Delivered` then refuses to decode."""
        fields = [(_text(name), _text(value)) for name, value in entry.fields or ()]
        headers: dict[str, Any] = {}
        if self.body is None:
            parts = (b"%s: %s" % (_quote(name), _quote(value)) for name, value in fields)
            body = b"{%s}" % b", ".join(parts) if entry.fields is not None else b""
        else:
            headers = {name: value for name, value in fields if name != self.body}
            body = next((value for name, value in entry.fields or () if _text(name) == self.body), b"")
        properties: dict[str, Any] = {"message_id": f"{self.stream}/{entry.id}"}
        if entry.deliveries:
            # An earlier delivery may have been ingested. The worker uses this time to check that its fence would still
            # exist.
            properties["timestamp"] = int(time.time() - entry.idle)
        return Message(body, "application/json", "utf-8", headers, properties, queue)

    def backlog(self, harness: Runtime) -> Backlog | None:
        with closing(connect(self.url)) as client:
            return read_backlog(client, self.stream, self.group, self.start)

    def subscribe(self, harness: Runtime, source: Source) -> Subscription:
        return StreamSubscription(harness, source, self)


class StreamGroup:
    """The commands of one consumer in a group. They raise redis-py's errors."""

    def __init__(self, client: Any, stream: str, group: str, consumer: str) -> None:
        self.client = client
        self.stream = stream
        self.group = group
        self.consumer = consumer
        self._read_more = client.register_script(_READ_MORE)
        self._claim = client.register_script(_CLAIM)
        self._set_idle = client.register_script(_SET_IDLE)
        self._remove_gone = client.register_script(_REMOVE_GONE)

    def create(self, start: str) -> bool:
        """Create the group and stream if necessary. Return whether the group is new."""
        try:
            self.client.xpending(self.stream, self.group)  # at `maxmemory`, creating fails even if the group exists
            return False
        except ResponseError as error:
            if "NOGROUP" not in str(error):
                raise
        try:
            self.client.xgroup_create(self.stream, self.group, id=start, mkstream=True)
        except ResponseError as error:
            if "BUSYGROUP" not in str(error):
                raise
            return False
        return True

    def read(self, limit: int, max_bytes: int, wait: float) -> list[StreamEntry]:
        """Return up to `limit` new entries, stopping at `max_bytes` bytes. Wait `wait` seconds for the first."""
        asked = ("GROUP", self.group, self.consumer, "COUNT", 1, "BLOCK", max(1, int(wait * 1000)))
        result: Any = self.client.execute_command("XREADGROUP", *asked, "STREAMS", self.stream, ">")
        if not result:
            return []
        [[first]] = result.values() if isinstance(result, dict) else [rows for _, rows in result]
        found = [first]
        max_bytes -= sum(map(len, first[1]))
        if limit > 1 and max_bytes > 0:
            found += self._read_more(keys=[self.stream], args=[self.group, self.consumer, limit - 1, max_bytes])
        return [StreamEntry(_text(name), _pairs(parts)) for name, parts in found]

    def stale(
        self, min_idle: float, *, owner: str = "", counts: bool = True, batch: int = _CLAIM_BATCH
    ) -> Iterator[StreamEntry]:
        """Claim and yield entries that have been pending for `min_idle` seconds.

        Trimmed entries have no fields and must still be acknowledged. `owner` restricts the claim to one consumer, and
        `counts` increments the delivery count. `batch` entries are claimed at a time.
        """
        begin = "-"
        idle = int(min_idle * 1000)
        while True:
            args = [self.group, self.consumer, idle, begin, batch, owner, int(counts), _CLAIM_BYTES]
            rows: Any = self._claim(keys=[self.stream], args=args)
            for name, consumer, idle_ms, deliveries, parts in rows:
                fields = _pairs(parts) if parts else None
                yield StreamEntry(_text(name), fields, deliveries, _text(consumer), idle_ms / 1000)
            if not rows:
                return
            begin = f"({_text(rows[-1][0])}"

    def acknowledge(self, ids: Sequence[str]) -> None:
        """Acknowledge entries. They stay in the stream for other groups."""
        self.client.xack(self.stream, self.group, *ids)

    def keep(self, ids: Sequence[str]) -> None:
        """Reset the entries' idle time, so that no other consumer claims them."""
        self._set_idle(keys=[self.stream], args=[self.group, self.consumer, 0, 0, *ids])

    def requeue(self, ids: Sequence[str], min_idle: float) -> None:
        """Make entries claimable by the next sweep, without counting this delivery."""
        self._set_idle(keys=[self.stream], args=[self.group, self.consumer, int(min_idle * 1000), 1, *ids])

    def remove_gone(self) -> None:
        """Remove dead consumers."""
        self._remove_gone(keys=[self.stream], args=[self.group, int(GONE_AFTER.total_seconds() * 1000)])


class StreamSubscription(Subscription):
    """A consumer group of a stream, read by this process."""

    def __init__(self, harness: Runtime, source: Source, origin: RedisStream) -> None:
        self.harness = harness
        self.source = source
        self.origin = origin
        self.consumer = f"{harness.settings.service}@{platform.node() or '?'}:{os.getpid()}"
        self.client: Redis | None = None
        self.group: StreamGroup
        self._stale: Iterator[StreamEntry] | None = None
        self._next_sweep = self._next_keep = 0.0
        self._next_trim = time.monotonic()
        self._was_open = False
        self._reclaimed: set[str] = set()
        """The IDs of held entries that were delivered before."""
        self._counts = dict.fromkeys(("reclaimed", "reprocessed_ok", "reprocessed_fail", "dead_lettered"), 0)

    @property
    def ready(self) -> Sequence[Source]:
        return () if self.client is None else (self.source,)

    def open(self) -> None:
        client = connect(self.origin.url)
        self.group = StreamGroup(client, self.origin.stream, self.origin.group, self.consumer)
        if self.group.create(self.origin.start):
            log.info("receive: source %s: created the consumer group: %s", self.source.name, self.origin)
        # To preserve order, start with this consumer's own pending entries from before a reconnect or container
        # restart.
        self._stale = self.group.stale(0.0, owner=self.consumer, counts=not self._was_open)
        self._next_sweep = time.monotonic() + self.origin.sweep_every
        self.client = client
        self._was_open = True

    def read(self, held: Sequence[HeldMessage], wait: float) -> Sequence[HeldMessage]:
        now = time.monotonic()
        if held and now >= self._next_keep:
            self._next_keep = now + self.origin.min_idle / 4
            self.group.keep([one.handle.id for one in held])
        if now >= self._next_sweep:
            self._next_sweep = now + self.origin.sweep_every
            self._begin_sweep()
        max_bytes = remaining_bytes(held)
        limit = self.harness.settings.receive_batch - len(held)
        if max_bytes <= 0 or limit <= 0:
            time.sleep(wait)
            return []
        known = {one.handle.id for one in held}
        entries = [entry for entry in self._swept(min(limit, _CLAIM_BATCH), max_bytes) if entry.id not in known]
        if not entries and self._stale is None:
            entries = self.group.read(limit, max_bytes, min(wait, MAX_BLOCK))
        return [self._hold(entry) for entry in entries]

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        self.group.acknowledge([held.handle.id for held in messages])
        for held in messages:
            if isinstance(held.event, JobDead):
                self._counts["dead_lettered"] += 1
            if held.handle.id in self._reclaimed:
                self._reclaimed.discard(held.handle.id)
                self._counts["reprocessed_fail" if isinstance(held.event, JobDead) else "reprocessed_ok"] += 1

    def requeue(self, messages: Sequence[HeldMessage]) -> None:
        if self.client is not None:
            self.group.requeue([held.handle.id for held in messages], self.origin.min_idle)

    def close(self) -> None:
        client, self.client, self._stale = self.client, None, None
        self._reclaimed.clear()
        if client is not None:
            with suppress(Exception):  # a broken connection cannot close cleanly, and is dropped anyway
                client.close()

    # -- the sweep -----------------------------------------------------------------------------------------------------

    def _begin_sweep(self) -> None:
        self._report()
        self._stale = self.group.stale(self.origin.min_idle)
        try:
            self.group.remove_gone()
            if self.origin.dead_letter_stream is not None and time.monotonic() >= self._next_trim:
                self._next_trim = time.monotonic() + 86_400
                trim(self.group.client, self.origin.dead_letter_stream, self.origin.dead_letters_kept)
        except ResponseError as error:
            log.warning("receive: source %s: the server rejected part of the sweep: %s", self.source.name, error)

    def _swept(self, limit: int, max_bytes: int) -> list[StreamEntry]:
        """Return the sweep's next entries. An error ends the sweep, and the next one sees them again."""
        found: list[StreamEntry] = []
        try:
            while self._stale is not None and len(found) < limit and max_bytes > 0:
                entry = next(self._stale, None)
                if entry is None:
                    self._stale = None
                else:
                    found.append(entry)
                    max_bytes -= sum(len(name) + len(value) for name, value in entry.fields or ())
        except RedisConnectionError:
            raise
        except RedisError as error:
            log.warning("receive: source %s: the sweep has failed: %s", self.source.name, error)
            self._stale = None
        return found

    def _hold(self, entry: StreamEntry) -> HeldMessage:
        source = self.source
        origin = self.origin
        message = origin.message(entry, source.queue.name)
        received = BrokerMessage(message, redelivered=False, worker=self.consumer)
        if entry.deliveries:
            self._reclaimed.add(entry.id)
            self._counts["reclaimed"] += 1
        content: Any
        if entry.fields is None:
            text = (
                f"the stream was trimmed while its entry {entry.id} was pending: consumer {entry.consumer}, delivered "
                f"{entry.deliveries} times. Its content is lost unless it was already ingested"
            )
            content = Failure(Kind.broker, "Trimmed", text, fingerprint=f"{source.name}:trimmed")
        elif entry.deliveries >= origin.max_deliveries:
            text = (
                f"delivered {entry.deliveries} times, the last time to {entry.consumer}, and never acknowledged: "
                "it may have killed its receivers"
            )
            content = Failure(Kind.crashed, "Crashed", text, fingerprint=f"{source.name}:crashed", attempts=1)
        elif origin.body is not None and origin.body not in {_text(name) for name, _ in entry.fields}:
            content = unreadable(source, f"the entry has no field {origin.body!r}")
        else:
            content = read_message(source, received, origin.stream)
        if isinstance(content, Failure) and origin.dead_letter_stream is not None:
            self._copy(entry, content, origin.dead_letter_stream)
        return HeldMessage(source, entry, received, content)

    def _copy(self, entry: StreamEntry, failure: Failure, stream: str) -> None:
        """Copy an entry to the dead-letter stream, best effort."""
        about = (self.origin.stream, self.origin.group, entry.id, entry.consumer, entry.deliveries, failure.message)
        parts = [part for pair in (*zip(METADATA_FIELDS, about, strict=True), *(entry.fields or ())) for part in pair]
        try:
            self.group.client.execute_command("XADD", stream, "*", *parts)
        except RedisError as error:
            log.warning("receive: source %s: cannot copy the entry to %s: %s", self.source.name, stream, error)

    def _report(self) -> None:
        counts, self._counts = self._counts, dict.fromkeys(self._counts, 0)
        if any(counts.values()):
            self.harness.events.emit(
                Reclaimed(service=self.harness.settings.service, source=self.source.name, **counts)
            )


# -- without a database ------------------------------------------------------------------------------------------------


@dataclass
class Sweep:
    """The number of entries that a sweep claimed, and their outcomes."""

    reclaimed: int = 0
    reprocessed_ok: int = 0
    reprocessed_fail: int = 0
    dead_lettered: int = 0


def reclaim_stale(
    client: Redis,
    stream: str,
    group: str,
    consumer: str,
    *,
    on_reclaim: Callable[[StreamEntry], Any],
    on_dead_letter: Callable[[StreamEntry], Any],
    min_idle: float = 60.0,
    max_deliveries: int = 5,
) -> Sweep:
    """Process the entries that dead consumers of a group left pending. This needs none of the harness's tables.

        reclaim_stale(redis, "orders", "billing", "billing-7", on_reclaim=process, on_dead_letter=keep)

    An entry is acknowledged when a callback returns. Exceptions from callbacks are logged and leave it pending.

    Args:
        client: A redis-py client. It is not modified.
        stream: The stream's key.
        group: The consumer group.
        consumer: The consumer that claims the entries.
        on_reclaim: Processes a `StreamEntry`.
        on_dead_letter: Receives an entry that has used all its deliveries, with `error` set if the last one raised, or
            that was trimmed from the stream (`fields` is None).
        min_idle: Seconds an entry must have been pending. It must exceed the time that one callback takes.
        max_deliveries: The number of deliveries allowed, including the first.

    Returns:
        The number of entries for each outcome.

    Raises:
        RedisError: A command failed.
        UsageError: A callback is an async function.
    """
    reject_async(on_reclaim, "on_reclaim=", "entry")
    reject_async(on_dead_letter, "on_dead_letter=", "entry")
    counts = Sweep()
    reader = StreamGroup(client, stream, group, consumer)

    def call(callback: Callable[[StreamEntry], Any], entry: StreamEntry) -> Exception | None:
        try:
            require_value(callback(entry), "A callback of reclaim_stale()")
        except Exception as error:
            log.warning("stream %s: entry %s failed: %r", stream, entry.id, error)
            return error
        reader.acknowledge([entry.id])
        return None

    # An entry that was claimed ahead would go idle again behind slow callbacks, and be charged for another's crash.
    for claimed in reader.stale(min_idle, batch=1):
        counts.reclaimed += 1
        entry = claimed
        if entry.fields is not None and entry.deliveries < max_deliveries:
            if (error := call(on_reclaim, entry)) is None:
                counts.reprocessed_ok += 1
                continue
            entry = replace(entry, deliveries=entry.deliveries + 1, error=error)
        exhausted = entry.fields is None or entry.deliveries >= max_deliveries
        if exhausted and call(on_dead_letter, entry) is None:
            counts.dead_lettered += 1
        else:
            counts.reprocessed_fail += 1
    return counts


def trim(client: Any, stream: str, kept: timedelta) -> int:
    """Remove entries older than `kept`, by the server's clock, and return their number."""
    now = client.time()
    oldest = now[0] * 1000 - int(kept.total_seconds() * 1000)
    removed = int(client.xtrim(stream, minid=str(max(oldest, 0)), approximate=True))
    log.info("dead-letter stream %s: removed %d entries older than %s", stream, removed, kept)
    return removed


def read_backlog(client: Any, stream: str, group: str, start: str) -> Backlog | None:
    """Return the number of unacknowledged entries and the oldest one's age, or None if the stream is missing.

    `start` applies if the group does not exist yet.
    """
    try:
        groups = client.xinfo_groups(stream)
    except ResponseError:
        return None
    found = next((one for one in groups if one["name"] == group.encode()), None)
    if found is None and start == "$":
        return Backlog(0, 0.0)
    if found is None:
        count = int(client.xlen(stream))
        next_ones = client.xrange(stream, count=1)
    else:
        pending = client.xpending(stream, group)
        next_ones = client.xrange(stream, min=f"({_text(found['last-delivered-id'])}", count=1)
        lag = found.get("lag")  # None after deletions from the middle
        count = int(found["pending"]) + (len(next_ones) if lag is None else int(lag))
        if pending["pending"]:
            next_ones = [(pending["min"],)]
    if not next_ones:
        return Backlog(count, 0.0)
    seconds, micros = client.time()
    came = int(_text(next_ones[0][0]).partition("-")[0]) / 1000
    return Backlog(max(count, 1), max(0.0, seconds + micros / 1e6 - came))


def connect(url: str) -> Redis:
    """Create a client that returns bytes and the raw replies that `StreamGroup.read` needs."""
    url = url.replace("valkey", "redis", 1) if url.startswith("valkey") else url
    client = Redis.from_url(url, protocol=2, decode_responses=False, socket_timeout=10, socket_connect_timeout=5)
    # redis-py would turn each entry into a dict, losing repeated fields.
    client.set_response_callback("XREADGROUP", lambda result, **options: result)
    return client


def _text(value: Any) -> str:
    return value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else str(value)


def _quote(text: str) -> bytes:
    """Write the result of `_text` as a JSON string. Bytes that were not UTF-8 stay as they were."""
    return json.dumps(text, ensure_ascii=not RAW_BYTE.search(text)).encode("utf-8", "surrogateescape")


def _pairs(parts: Sequence[bytes]) -> tuple[tuple[bytes, bytes], ...]:
    return tuple(zip(parts[::2], parts[1::2], strict=True))
