"""Stop waiting for a frozen server. libpq has no timeout for replies, and the host still answers keepalives."""

import _socket
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from harness.core.forks import after_fork, detect_fork
from harness.db.native_threads import NativeLock, get_native, start_native_thread

#: Seconds for which this context may use a connection of the harness at a time, or None for no limit.
TIMEOUT: ContextVar[float | None] = ContextVar("harness_connection_timeout", default=None)
#: Seconds for which this context's transactions wait for a lock, unless one sets its own limit.
LOCK_TIMEOUT: ContextVar[float | None] = ContextVar("harness_lock_timeout", default=None)
#: Seconds between looks at the deadlines.
_EVERY = 0.25


@contextmanager
def time_limit(seconds: float | None) -> Iterator[None]:
    """Set `TIMEOUT` for the block."""
    with TIMEOUT.set(seconds):
        yield


@contextmanager
def limit_lock_waits(seconds: float) -> Iterator[None]:
    """Set `LOCK_TIMEOUT` for the block."""
    with LOCK_TIMEOUT.set(seconds):
        yield


def apply_time_limit(dialect: Any) -> None:
    """Make an engine's connects and pings obey `TIMEOUT`. They precede the pool's events. Idempotent."""
    if "do_ping" not in vars(dialect):
        vars(dialect).update(
            connect=partial(_connect_in_time, dialect.connect), do_ping=partial(_ping_in_time, dialect.do_ping)
        )


def _connect_in_time(connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    if seconds := TIMEOUT.get():
        limit = math.ceil(seconds)
        options["connect_timeout"] = min(int(options.get("connect_timeout") or limit) or limit, limit)
    return connect(*arguments, **options)


def _ping_in_time(ping: Callable[[Any], bool], raw: Any) -> bool:
    WATCHDOG.watch(raw)
    try:
        return ping(raw)
    finally:
        WATCHDOG.release(raw)


class Watchdog:
    """Breaks the connections that are used for longer than `TIMEOUT`. A thread runs while any has a deadline."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._deadlines: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
        self._lock = NativeLock()
        self._is_running = False

    def watch(self, raw: Any, *_: Any) -> None:
        """Give a driver's connection a deadline, if the context has a timeout."""
        if seconds := TIMEOUT.get():
            detect_fork()
            with self._lock, suppress(RuntimeError):  # Python starts no thread while it is shutting down
                self._deadlines[raw] = time.monotonic() + seconds
                if not self._is_running:
                    start_native_thread(self._run)
                    self._is_running = True

    def release(self, raw: Any, *_: Any) -> None:
        """Remove a connection's deadline."""
        if self._is_running and raw in self._deadlines:
            with self._lock:
                self._deadlines.pop(raw, None)

    def _run(self) -> None:
        is_running = True
        while is_running:
            get_native("time", "sleep", time.sleep)(_EVERY)
            with self._lock:
                for raw in [raw for raw, deadline in self._deadlines.items() if deadline < time.monotonic()]:
                    del self._deadlines[raw]
                    shut_down(raw)
                is_running = self._is_running = bool(self._deadlines)


def shut_down(raw: Any) -> None:
    """Make the call that waits on a connection fail. Its own thread then closes it."""
    # The connection may be closed already. gevent does not replace this socket class.
    with suppress(Exception), closing(_socket.socket(fileno=os.dup(raw.fileno()))) as duplicate:
        duplicate.shutdown(_socket.SHUT_RDWR)


WATCHDOG = Watchdog()
after_fork(WATCHDOG.reset)
