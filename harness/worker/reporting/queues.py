"""The broker queues of a service."""

import base64
import json
import logging
import math
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

import amqp
from kombu.exceptions import ChannelError
from sqlalchemy.exc import DBAPIError

from harness.arguments.message import Message
from harness.brokers.connection import get_queue_length
from harness.brokers.messages import (
    GENERATION,
    RELEASED,
    REPLAY,
    SENT_AT,
    as_bytes,
    header_string,
    is_redis,
    parse_timestamp,
)
from harness.brokers.postgresql import is_postgresql
from harness.core.tracers import untraced
from harness.db.errors import DatabaseUnavailable
from harness.relay.feeds import Feeds, QueueDepth
from harness.runtime import Runtime
from harness.store.inbox import Caps
from harness.store.monitoring.activity import Activity
from harness.store.pauses import Pause, What
from harness.worker.reporting.runs import read_queued_at

#: Seconds that a caller waits for the broker.
BROKER_TIMEOUT = 2.0
#: Maximum number of messages that are read in search of a job, and the number per round trip.
MAX_SEARCHED = 50_000
SEARCH_PAGE = 200
#: Maximum number of messages in a sample of a queue, the number per round trip, and the bytes after which it ends.
SAMPLE_SIZE = 500
SAMPLE_PAGE = 25
SAMPLE_BYTES = 5_000_000
#: Maximum number of Redis keys among which stray queues are looked for, and the number per round trip.
MAX_SCANNED = 100_000
SCAN_PAGE = 2_000
#: Maximum number of queues whose next message is read to see whether they are strays.
MAX_OTHER_QUEUES = 100
#: Seconds to wait for the broker's workers to name their queues.
REPLY_TIMEOUT = 0.5


class _ProbeSlots:
    """Bounds the threads that an unresponsive broker can tie up."""

    def __init__(self) -> None:
        self._free = threading.BoundedSemaphore(4)
        self._taken_at = -math.inf

    def acquire(self) -> bool:
        """Wait for a slot, but only until the current holders are all overdue."""
        if is_taken := self._free.acquire(timeout=max(0.0, self._taken_at + BROKER_TIMEOUT - time.monotonic())):
            self._taken_at = time.monotonic()
        return is_taken

    def release(self) -> None:
        self._free.release()


#: A search can be slow on a healthy broker, so the other probes do not wait behind it.
_probes, _searches = _ProbeSlots(), _ProbeSlots()


@dataclass(frozen=True, slots=True)
class QueueStats:
    """A queue's number of ready messages and the age in seconds of its oldest. None means unknown."""

    name: str
    depth: int | None = None
    oldest: float | None = None
    #: RabbitMQ's count, which includes other services. Other brokers have none.
    consumers: int | None = None


@dataclass(frozen=True, slots=True)
class QueueState:
    """A queue's `depth`, its `latency` in seconds and the number of `workers` that consume it. None means unknown."""

    name: str
    depth: int | None
    latency: float | None
    workers: int
    is_paused: bool = False

    @property
    def is_unattended(self) -> bool:
        """Whether it has messages, but neither a worker nor a pause."""
        return bool(self.depth) and not self.workers and not self.is_paused

    def is_slower_than(self, seconds: float) -> bool:
        """Return whether its messages wait longer than this. With no worker, an unknown wait counts as longer."""
        is_late = self.is_unattended if self.latency is None else self.latency > seconds
        return bool(self.depth) and not self.is_paused and is_late


def assess_queues(queues: Iterable[QueueStats], workers: list[dict[str, Any]], pauses: list[Pause]) -> list[QueueState]:
    """Combine the broker's figures with the reports of the workers that are still consuming."""
    workers = [worker for worker in workers if not worker.get("is_stalled")]
    paused = {pause.name for pause in pauses if pause.what is What.queue}
    states = []
    for queue in queues:
        waits = [worker["queues"][queue.name] for worker in workers if queue.name in worker.get("queues", ())]
        latency = queue.oldest
        if latency is None:  # RabbitMQ cannot show its oldest message, so use the wait of the latest job started
            latency = max((wait for wait in waits if wait is not None), default=None)
        consumers = max(len(waits), queue.consumers or 0)
        states.append(QueueState(queue.name, queue.depth, latency, consumers, queue.name in paused))
    return states


@dataclass(frozen=True, slots=True)
class Queued:
    """A job's message in the broker. `ahead` counts the messages that will be delivered before it."""

    queue: str
    task: str
    ahead: int
    message: Message


@dataclass(frozen=True, slots=True)
class QueueSearch:
    """The result of a search for a job. `unread` counts the messages that were not searched, and is None if unknown.

    `is_interrupted` means that Redis was too slow or unavailable, so that another search may get further.
    """

    queues: list[QueueStats]
    found: Queued | None
    unread: int | None
    is_interrupted: bool = False


def get_queue_names(harness: Runtime) -> list[str]:
    """Return the queues that the app declares or routes its tasks to."""
    routed = get_routed_queues(harness, [*harness.app.tasks.values()])
    return sorted({*harness.app.amqp.queues, *routed, *_get_configured_queues(harness)})


def _get_configured_queues(harness: Runtime) -> Iterator[str]:
    """Yield the queues that `task_routes` and the beat schedule name, also for tasks that this process lacks."""
    routes = [entry.get("options") for entry in (harness.app.conf.beat_schedule or {}).values()]
    for router in harness.app.amqp.routes or ():
        routes += [*getattr(router, "map", {}).values(), *getattr(router, "patterns", {}).values()]
    for route in routes:
        queue = route.get("queue") if isinstance(route, Mapping) else route
        if isinstance(name := getattr(queue, "name", queue), str):
            yield name


def get_caps(harness: Runtime) -> Caps:
    """Return the `max_in_flight` limits that this app declares."""
    own = {job.consumer: job.max_in_flight for job in harness.jobs().values() if job.max_in_flight is not None}
    return Caps(own, harness.settings.max_in_flight, by_workers=is_postgresql(harness.app.conf))


def get_routed_queues(harness: Runtime, tasks: Iterable[Any]) -> set[str]:
    """Return the queues that these tasks are routed to by default."""
    app = harness.app
    names = set[str]()
    for task in tasks:
        with suppress(Exception):  # a custom router may need the arguments
            queue = app.amqp.router.route(dict(task._get_exec_options()), task.name, task_type=task)["queue"]
            names.add(getattr(queue, "name", queue))
    return names


def measure_queues(harness: Runtime, names: Iterable[str], *, with_strays: bool = True) -> list[QueueStats]:
    """Query the broker without consuming anything. Never raises, and returns within `BROKER_TIMEOUT`.

    `with_strays` adds the other queues to which a task of the app was sent. Only Redis can list those. If it has any,
    leaving out those of other services may take as long again.
    """
    stats = {name: QueueStats(name) for name in sorted(names)}
    known = {*stats}

    def measure(channel: Any) -> None:
        if is_postgresql(harness.app.conf):
            stats.update({name: QueueStats(name, *depth) for name, depth in measure_inbox(harness, stats).items()})
            return
        strays = _find_stray_queues(harness, channel, known) if with_strays and is_redis(harness.app.conf) else ()
        for name in chain([*stats], strays):
            with suppress(ChannelError):
                depth = get_queue_length(channel, name)
                oldest = _peek_oldest(channel, name) if depth else 0.0
                consumers = None
                if depth and isinstance(channel, amqp.Channel):
                    consumers = channel.queue_declare(name, passive=True).consumer_count
                stats[name] = QueueStats(name, depth, oldest, consumers)

    _probe(harness, measure)
    measured = [*stats.values()]
    foreign = _find_foreign_queues(harness, {queue.name for queue in measured} - known)
    return [queue for queue in measured if queue.name not in foreign]


def _find_foreign_queues(harness: Runtime, strays: set[str]) -> set[str]:
    """Return the strays that have workers after all. Another service may use the same task names.

    Its workers' reports also cover an outage, but only if it shares the tables. Remote control reaches any app.
    """
    found = set[str]()

    def ask(channel: Any) -> None:
        with suppress(DatabaseUnavailable, DBAPIError), harness.database.begin("measure_queues") as session:
            found.update(Activity(harness.store.schema).list_foreign_queues(session, harness.settings.service))
        if not strays <= found:
            workers = harness.app.control.inspect(timeout=REPLY_TIMEOUT, connection=channel.connection.client)
            found.update(queue["name"] for queues in (workers.active_queues() or {}).values() for queue in queues)

    if strays:
        _probe(harness, ask)
    return strays & found


def _find_stray_queues(harness: Runtime, channel: Any, known: set[str]) -> Iterator[str]:
    """Yield the other Redis queues whose next message is a task of this app. Other apps may share the database."""
    own = {name for name in [*harness.app.tasks] if not name.startswith(("celery.", "harness."))}
    others = (queue for queue in _list_bound_queues(harness, channel) if queue not in known)
    for queue in sorted({*islice(others, MAX_OTHER_QUEUES)}):
        if any(str(_load_message(raw, queue).headers.get("task")) in own for raw in _peek(channel, queue)):
            yield queue


def _list_bound_queues(harness: Runtime, channel: Any) -> Iterator[str]:
    """Yield the queues that senders have declared, which kombu keeps in one Redis key for each exchange."""
    prefix = channel.global_keyprefix + channel.keyprefix_queue % ""
    cursor = 0
    for _ in range(MAX_SCANNED // SCAN_PAGE):
        cursor, keys = channel.client.scan(cursor, match=re.sub(r"\W", r"\\\g<0>", prefix) + "*", count=SCAN_PAGE)
        for exchange in (key.decode().removeprefix(prefix) for key in keys):
            # Remote control and events carry no tasks, and their clients can leave thousands of bindings behind.
            if not exchange.endswith(".pidbox") and exchange != harness.app.conf.event_exchange:
                yield from (binding[-1] for binding in channel.get_table(exchange))
        if not cursor:
            return


def measure_inbox(harness: Runtime, names: Collection[str]) -> dict[str, QueueDepth]:
    """Return the depth of each queue of `harness://`."""
    with harness.database.begin("measure_queues") as session:
        return harness.store.get(Feeds).measure_all(session, harness.settings.service, names)


def search_queues(harness: Runtime, names: Iterable[str], job_id: str) -> QueueSearch:
    """Look for a job's message without consuming anything. Only Redis queues can be read. Never raises."""
    queues = measure_queues(harness, names)
    found = list[Queued]()
    searched = set[str]()
    if is_postgresql(harness.app.conf):  # every message is in the inbox
        return QueueSearch(queues, None, 0)

    # Parsing takes most of the time. Every JSON encoder spells such an ID in the same way.
    needle = job_id.encode() if re.fullmatch(r"[\w-]+", job_id, re.ASCII) else b""

    is_too_long = sum(each.depth or 0 for each in queues) > MAX_SEARCHED
    is_conclusive = threading.Event()

    def search(channel: Any) -> None:
        left = MAX_SEARCHED
        deadline = time.monotonic() + BROKER_TIMEOUT
        for queue in [each.name for each in queues if each.depth and hasattr(channel, "priority_steps")]:
            try:
                for ahead, raw in _read_messages(channel, queue):
                    if needle in raw and (message := _load_message(raw, queue)).headers.get("id") == job_id:
                        found.append(Queued(queue, str(message.headers.get("task")), ahead, message))
                    if (left := left - 1) < 0 or is_too_long:  # Redis answers, but no search could read it all
                        is_conclusive.set()
                    if found or left < 0 or time.monotonic() > deadline:
                        return
            except channel.ResponseError:  # an ACL without LRANGE would refuse every search
                continue
            searched.add(queue)
        is_conclusive.set()

    if any(each.depth for each in queues):
        _probe(harness, search, _searches)
    else:
        is_conclusive.set()
    depths = [each.depth for each in queues if each.name not in searched]
    unread = None if None in depths else sum(filter(None, depths))
    is_interrupted = is_redis(harness.app.conf) and not found and (unread is None or not is_conclusive.is_set())
    return QueueSearch(queues, next(iter(found), None), unread, is_interrupted)


def _read_messages(channel: Any, queue: str) -> Iterator[tuple[int, bytes]]:
    """Yield each message of a Redis queue with the number that will be delivered before it."""
    urgent = 0
    for priority in channel.priority_steps:
        name = channel._q_for_pri(queue, priority)
        start = 0
        length = channel.client.llen(name)  # kombu adds the key prefix to this command, but not to LRANGE
        # Read from the producers' end, where a concurrent push can only repeat a message and a pop moves none.
        while page := channel.client.lrange(channel.global_keyprefix + name, start, start + SEARCH_PAGE - 1):
            for index, raw in enumerate(page, start + 1):
                yield urgent + max(0, length - index), raw
            start += SEARCH_PAGE
        urgent += length


def sample_queue(harness: Runtime, queue: str) -> list[Message] | None:
    """Return messages from all over a Redis queue, without consuming them. None if the broker cannot show any."""
    found: list[list[Message]] = []

    def sample(channel: Any) -> None:
        names = [channel._q_for_pri(queue, priority) for priority in channel.priority_steps]
        lengths = {name: channel.client.llen(name) for name in names}
        stride = max(SAMPLE_PAGE, math.ceil(sum(lengths.values()) * SAMPLE_PAGE / SAMPLE_SIZE))
        pages = [(name, start) for name in names for start in range(0, lengths[name], stride)]
        messages = []
        size = 0
        for name, start in pages:
            page = channel.client.lrange(channel.global_keyprefix + name, -start - SAMPLE_PAGE, -start - 1)
            messages += [_load_message(raw, queue) for raw in reversed(page)]
            if (size := size + sum(map(len, page))) > SAMPLE_BYTES:
                break
        found.append(messages)

    if is_redis(harness.app.conf):
        _probe(harness, sample)
    return next(iter(found), None)


def _load_message(raw: bytes, queue: str) -> Message:
    """Unwrap kombu's envelope. A foreign message has no headers."""
    try:
        envelope = json.loads(raw)
        is_encoded = envelope["properties"].get("body_encoding") == "base64"
        body = base64.b64decode(envelope["body"]) if is_encoded else as_bytes(envelope["body"])
        content_type, encoding = (header_string(envelope.get(name)) for name in ("content-type", "content-encoding"))
        return Message(body, content_type, encoding, dict(envelope["headers"]), {}, queue)
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return Message(b"", None, None, {}, {}, queue)


def _probe(harness: Runtime, read: Callable[[Any], None], slots: _ProbeSlots = _probes) -> None:
    """Call `read` with a broker channel in a thread, and wait for at most `BROKER_TIMEOUT`."""

    @untraced()
    def run() -> None:
        try:
            with harness.app.connection_for_read(connect_timeout=BROKER_TIMEOUT) as connection:
                connection.ensure_connection(max_retries=1, interval_start=0, timeout=BROKER_TIMEOUT)
                read(connection.channel())
        except Exception as error:  # each transport has its own
            logging.getLogger("harness").debug("Cannot read the queues: %s", type(error).__name__)
        finally:
            slots.release()

    deadline = time.monotonic() + BROKER_TIMEOUT
    if slots.acquire():
        thread = threading.Thread(target=run, name="harness-queues", daemon=True)
        thread.start()
        thread.join(max(0.0, deadline - time.monotonic()))


def _peek(channel: Any, queue: str) -> Iterator[bytes]:
    """Yield the next message of each priority in a Redis queue. Other brokers cannot peek."""
    for priority in getattr(channel, "priority_steps", ()):
        with suppress(Exception):  # an ACL without LINDEX
            if raw := channel.client.lindex(channel.global_keyprefix + channel._q_for_pri(queue, priority), -1):
                yield raw


def _peek_oldest(channel: Any, queue: str) -> float | None:
    """Return the age of the next message in a queue, or None if it is unknown."""
    waits = []
    for raw in _peek(channel, queue):
        with suppress(Exception):  # a foreign message
            waits.append(get_wait(json.loads(raw)["headers"], time.time()))
    return max((wait for wait in waits if wait is not None), default=None)


def get_wait(headers: Mapping[str, Any], until: float, *, redelivered: bool = False) -> float | None:
    """Return how long a message was queued by the timestamp `until`.

    It is unknown for retries and scheduled jobs, and for a plain task's redelivery, which may follow a long run.
    """
    if GENERATION in headers or REPLAY in headers or RELEASED in headers or headers.get("eta"):
        return None
    sent_at = parse_timestamp(headers.get(SENT_AT))
    if sent_at is None and (redelivered or headers.get("redelivered")):
        return None
    sent = sent_at.timestamp() if sent_at else read_queued_at(headers)
    return None if sent is None else max(0.0, until - sent)
