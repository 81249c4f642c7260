"""On Redis-protocol brokers: who holds messages sends heartbeats, and what a dead one held is given back.

kombu gives an unacknowledged message back when its visibility time-out is over, an hour by default, even if its worker
died in the first second. Here each channel that consumes has a name, with which the tags of its notes begin. The server
keeps until when each name counts as alive, by its own clock, and answers a heartbeat with the names that are silent.

A tag without a name, such as that of a plain Celery worker, is left to the visibility time-out.
"""

import logging
import os
import platform
import re
import threading
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from time import monotonic, sleep
from typing import Any
from uuid import uuid4

from kombu.transport.redis import Mutex, MutexHeld
from redis.exceptions import ResponseError

log = logging.getLogger("harness")

#: KEYS: a sorted set of names, each with the time until which it counts as alive. ARGV: a name, seconds. Answers
#: whether the name was known, and the silent ones. Begins with ZREM, as a full memory refuses a script that begins with
#: a write which needs more of it.
HEARTBEAT = """
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local was_known = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
return {was_known, redis.call('ZRANGE', KEYS[1], '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)}
"""

#: Seconds after its last heartbeat for which a name counts as alive. The transport option `heartbeat_timeout` wins, but
#: is no less than the second one: an event loop looks once a second whether a heartbeat is due.
TIMEOUT, SHORTEST = 20.0, 2.0
#: So many heartbeats are sent in that time.
BEATS = 4
#: A name must be silent at so many heartbeats of another one, one after the other. When the server has stood still, all
#: are silent at once, and have that long to be heard again.
SILENT_BEATS = 3
#: Seconds for which messages are given back at once; the rest waits for the next heartbeat.
AT_ONCE = 2.0


class Heartbeat:
    """Of one channel."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        client = channel.connection.client
        self.timeout = timeout_of(client.transport_options)
        self._in_thread = getattr(client, "works_itself", False)
        host = re.sub(r"[^\w.-]", "-", platform.node())
        self.name = f"{os.getpid()}@{host}/{uuid4().hex[:12]}"
        self._next = inf
        #: For each silent name, at how many heartbeats it was.
        self._silent: dict[str, int] = {}
        #: Has the server heard of it, over this connection?
        self._is_known = False
        #: What the server has refused last.
        self._refused = ""
        #: What the thread's last heartbeat has raised.
        self.lost: Exception | None = None

    def new_tag(self) -> str:
        """A tag for a fetch. The heartbeats begin with the first one."""
        if not self.timeout:
            return uuid4().hex
        if self._next == inf:
            self._next = 0.0
            self.send_if_due()
            if self._in_thread:
                self.start_thread()
        return f"{self.name}:{uuid4().hex}"

    def start_thread(self) -> None:
        """Send heartbeats from a background thread until the channel closes."""
        if self.timeout:
            threading.Thread(target=self._send_on, name="harness-heartbeats", daemon=True).start()

    def check(self) -> None:
        """`send_if_due`, which also raises what the thread was told."""
        lost, self.lost = self.lost, None
        if lost is not None:
            raise lost
        self.send_if_due()

    def send_if_due(self) -> None:
        """Send a heartbeat, and give back what those held who are silent.

        Raises a connection error where the server does not answer, or has given to others what was held here. Celery
        forgets then what it has not begun, and connects again.
        """
        if monotonic() < self._next:
            return
        self._next = monotonic() + self.timeout / BEATS
        try:
            was_known, silent = send(self.channel, self.name, self.timeout)
            if self._is_known and not was_known:
                raise ConnectionResetError("no heartbeat for too long: what was held here was given to others")
            self._is_known = True
            self._silent = {name: self._silent.get(name, 0) + 1 for name in silent}
            if lost := {name for name, beats in self._silent.items() if beats >= SILENT_BEATS}:
                self._give_back(lost)
            self._refused = ""
        except self.channel.connection_errors:
            self._silent, self._is_known = {}, False
            if self.channel._active_queues:  # else the worker ends, and reads no more
                raise
        except self.channel.ResponseError as error:
            self._silent = {}
            self._log_refusal(str(error))

    def _send_on(self) -> None:
        while not self.channel._closing:
            try:
                self.send_if_due()
            except self.channel.connection_errors as error:
                self.lost = error  # for who reads the messages
            except Exception as error:
                log.debug("a heartbeat has failed: %r", error)  # as while the channel is being closed
            sleep(min(1.0, self.timeout / BEATS))

    def _log_refusal(self, error: str) -> None:
        if error != self._refused:
            self._refused = error
            log.warning(
                "the broker refuses a heartbeat, or to give back what a dead worker held (%s): while this lasts, the "
                "jobs of a killed worker wait for the visibility time-out. `celery -A yourapp harness check` says what "
                "to do",
                error,
            )

    def _give_back(self, names: set[str]) -> None:
        """Put back what is noted under `names`, unless another one is at it."""
        channel, count, end = self.channel, 0, monotonic() + AT_ONCE
        mutex = channel.unacked_mutex_key, channel.unacked_mutex_expire
        with suppress(MutexHeld), channel.conn_or_acquire() as client, Mutex(client, *mutex):
            for tag, _ in client.zscan_iter(_index(channel), count=1000):
                if tag.decode("utf-8", "replace").partition(":")[0] in names:
                    channel.qos.restore_by_tag(tag, client)
                    count += 1
                    if monotonic() > end:
                        break
            else:
                client.zrem(_key(channel), *names)
        if count:
            text = "no heartbeat for %g s from %s: messages that were held there and are given back: %d"
            log.warning(text, self.timeout, ", ".join(sorted(names)), count)


def send(channel: Any, name: str, timeout: float) -> tuple[bool, list[str]]:
    """Send a heartbeat of `name`, which counts as alive for `timeout` seconds.

    Returns whether the name was known, and those that are silent.
    """
    with channel.conn_or_acquire() as client:
        was_known, silent = client.eval(HEARTBEAT, 1, f"{channel.global_keyprefix}{_key(channel)}", name, timeout)
    return bool(was_known), [one.decode("utf-8", "replace") for one in silent]


def refusal(channel: Any) -> str:
    """Why the server takes no heartbeats, or does not show what a dead worker held; '' if it does."""
    try:
        send(channel, "check", 0)
        with channel.conn_or_acquire() as client:
            client.zrem(_key(channel), "check")
            client.zscan(_index(channel), count=1)
    except ResponseError as error:
        return str(error)
    return ""


def timeout_of(transport_options: Mapping[str, Any]) -> float:
    """Seconds after its last heartbeat for which a name counts as alive; 0: no heartbeats are sent."""
    timeout = float(transport_options.get("heartbeat_timeout", TIMEOUT) or 0)
    return max(timeout, SHORTEST) if timeout else 0.0


def _index(channel: Any) -> str:
    return f"{channel.global_keyprefix}{channel.unacked_index_key}"


def _key(channel: Any) -> str:
    return f"{channel.unacked_key}_heartbeats"
