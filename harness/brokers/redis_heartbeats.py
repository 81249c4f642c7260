"""Restore a dead Redis consumer's messages without waiting for kombu's visibility timeout.

Each consuming channel has a name, which prefixes its delivery tags. A heartbeat extends that name's deadline on the
server's clock and returns the expired names. Tags of plain Celery workers are left to the visibility timeout.
"""

import logging
import os
import platform
import re
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from time import monotonic, sleep
from typing import Any
from uuid import uuid4

from kombu.transport.redis import Mutex, MutexHeld
from redis import ResponseError  # importing a submodule first can deadlock with another thread

from harness.core.tracers import untraced
from harness.db.native_threads import get_native, is_green, start_native_thread

log = logging.getLogger("harness")

#: KEYS: a sorted set of names by deadline. ARGV: name, seconds. Returns whether the name was known, and the expired
#: names. ZREM comes first, because at maxmemory Redis rejects a script whose first write allocates.
HEARTBEAT = """
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local was_known = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
return {was_known, redis.call('ZRANGE', KEYS[1], '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)}
"""
#: Extends the deadline of a name that is still known. A consumer that was presumed dead must learn so from `HEARTBEAT`.
EXTEND = """
local time = redis.call('TIME')
if redis.call('ZREM', KEYS[1], ARGV[1]) == 1 then
    redis.call('ZADD', KEYS[1], time[1] + time[2] / 1000000 + ARGV[2], ARGV[1])
end
"""

#: The default and minimum of the `heartbeat_timeout` transport option, in seconds.
TIMEOUT = 20.0
MIN_TIMEOUT = 2.0
#: Heartbeats per timeout.
BEATS = 4
#: A name must be seen expired this many times in a row, so that consumers can recover after the server stalls.
SILENT_BEATS = 3
#: The maximum seconds spent restoring per heartbeat.
RESTORE_BUDGET = 2.0


class ChannelHeartbeat:
    """Send one channel's heartbeats."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        client = channel.connection.client
        self.timeout = get_timeout(client.transport_options)
        self._in_thread = getattr(client, "blocks_event_loop", False)
        host = re.sub(r"[^\w.-]", "-", platform.node())
        self.name = f"{os.getpid()}@{host}/{uuid4().hex[:12]}"
        self._next = inf
        #: The number of consecutive heartbeats at which each name was expired.
        self._silent: dict[str, int] = {}
        #: Whether a heartbeat has succeeded on this connection.
        self._is_known = False
        #: The last error logged.
        self._last_error = ""
        #: The last connection error of the background thread or of an acknowledgement.
        self.lost: Exception | None = None

    def new_tag(self) -> str:
        """Return a tag for a fetch. The first call starts the heartbeats."""
        if not self.timeout:
            return uuid4().hex
        if self._next == inf:
            self._next = 0.0
            self.send_if_due()
            if self._in_thread:
                threading.Thread(target=self._run, name="harness-heartbeats", daemon=True).start()
                if is_green():  # that thread is a greenlet
                    start_native_thread(self._cover_blocked_hub)
        return f"{self.name}:{uuid4().hex}"

    def check(self) -> None:
        """Raise the pending connection error, if any, then call `send_if_due`."""
        lost, self.lost = self.lost, None
        if lost is not None:
            raise lost
        self.send_if_due()

    def send_if_due(self) -> None:
        """Send a heartbeat and restore the messages of dead consumers.

        Raises a connection error if the server is unreachable or this consumer was itself presumed dead. Celery then
        drops its prefetched messages and reconnects.
        """
        if monotonic() < self._next:
            return
        self._next = monotonic() + self.timeout / BEATS
        try:
            was_known, silent = send(self.channel, self.name, self.timeout)
            if self._is_known and not was_known:
                raise ConnectionResetError("heartbeat timed out: this worker's unacknowledged messages were requeued")
            self._is_known = True
            self._silent = {name: self._silent.get(name, 0) + 1 for name in silent}
            if lost := {name for name, beats in self._silent.items() if beats >= SILENT_BEATS}:
                self._restore(lost)
            self._last_error = ""
        except self.channel.connection_errors:
            self._silent = {}
            self._is_known = False
            if self.channel._active_queues:  # otherwise the worker is shutting down
                raise
        except self.channel.ResponseError as error:
            self._silent = {}
            self._log_rejection(str(error))

    @untraced()
    def _run(self) -> None:
        while not self.channel._closing:
            try:
                self.send_if_due()
            except self.channel.connection_errors as error:
                self.lost = error  # raised by check()
            except Exception as error:
                log.debug("could not send a heartbeat: %r", error)  # the channel may be closing
            sleep(min(1.0, self.timeout / BEATS))

    def _cover_blocked_hub(self) -> None:
        """Keep the name alive whenever a task blocks gevent's hub, until the channel closes."""
        pause = get_native("time", "sleep", sleep)
        while not self.channel._closing:
            if self._is_overdue():
                # The next heartbeat reports an outage. Logging here would take the locks of the blocked hub.
                with suppress(Exception):
                    self._extend_while_overdue()
            pause(min(1.0, self.timeout / BEATS))

    def _is_overdue(self) -> bool:
        return not self.channel._closing and monotonic() > self._next + self.timeout / BEATS

    def _extend_while_overdue(self) -> None:
        """Use a connection of this thread's own, because a socket belongs to one hub."""
        key = f"{self.channel.global_keyprefix}{_key(self.channel)}"
        try:
            with self.channel.connection.client.clone() as connection, connection.channel() as channel:
                while self._is_overdue():
                    with channel.conn_or_acquire() as client:
                        client.eval(EXTEND, 1, key, self.name, self.timeout)
                    sleep(self.timeout / BEATS)
        finally:
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)  # this thread's, which would outlive it

    def _log_rejection(self, error: str) -> None:
        if error != self._last_error:
            self._last_error = error
            log.warning(
                "the broker rejected a heartbeat or a restore (%s). Until this is fixed, the jobs of a killed worker "
                "wait for the visibility timeout. Run `celery -A yourapp harness check` for details",
                error,
            )

    def _restore(self, names: set[str]) -> None:
        """Restore the messages held by `names`, unless another consumer holds the mutex."""
        channel = self.channel
        count = 0
        end = monotonic() + RESTORE_BUDGET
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
            text = "no heartbeat for %g s from %s: messages restored: %d"
            log.warning(text, self.timeout, ", ".join(sorted(names)), count)


@untraced()
def send(channel: Any, name: str, timeout: float) -> tuple[bool, list[str]]:
    """Keep `name` alive for `timeout` seconds. Return whether it was known, and the expired names."""
    with channel.conn_or_acquire() as client:
        was_known, silent = client.eval(HEARTBEAT, 1, f"{channel.global_keyprefix}{_key(channel)}", name, timeout)
    return bool(was_known), [one.decode("utf-8", "replace") for one in silent]


def probe(channel: Any) -> str:
    """Try the heartbeat commands and return the server's error, or an empty string."""
    try:
        send(channel, "check", 0)
        with channel.conn_or_acquire() as client:
            client.zrem(_key(channel), "check")
            client.zscan(_index(channel), count=1)
    except ResponseError as error:
        return str(error)
    return ""


def get_timeout(transport_options: Mapping[str, Any]) -> float:
    """Return the heartbeat timeout in seconds, or 0 if heartbeats are disabled."""
    timeout = float(transport_options.get("heartbeat_timeout", TIMEOUT) or 0)
    return max(timeout, MIN_TIMEOUT) if timeout else 0.0


def _index(channel: Any) -> str:
    return f"{channel.global_keyprefix}{channel.unacked_index_key}"


def _key(channel: Any) -> str:
    return f"{channel.unacked_key}_heartbeats"
