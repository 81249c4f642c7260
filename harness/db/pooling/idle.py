"""Close the connections that a process needs only now and then, such as to record a retry."""

import _thread
import sys
import time
from contextlib import suppress
from typing import Any

from sqlalchemy.util.queue import Empty

from harness.core.forks import PerProcess
from harness.db.database import Database
from harness.db.listeners import add_listener
from harness.db.native_threads import get_native, start_native_thread

#: Seconds for which a surplus connection stays open, so that a run of retries does not reconnect for each.
LINGER = 1.0


class IdleCloser:
    """Keep only `keep` idle connections in the pool of `database`. A thread runs while there are more.

    It is a native thread, because under gevent a greenlet that another native thread has started would never run.
    """

    def __init__(self, database: Database, keep: int) -> None:
        self._engine = database.engine
        self._keep = keep
        self._is_running = PerProcess(get_native("_thread", "allocate_lock", _thread.allocate_lock))
        #: The lowest number of idle connections in the current period. That many were not needed.
        self._unused = 0
        add_listener(self._engine.pool, "checkout", self._on_checkout)

    def _on_checkout(self, *_: Any) -> None:
        pool: Any = self._engine.pool
        self._unused = min(self._unused, pool.checkedin())
        self._start_if_needed()

    def _has_surplus(self) -> bool:
        pool: Any = self._engine.pool
        return bool(pool.checkedin() + pool.checkedout() > self._keep)

    def _start_if_needed(self) -> None:
        if self._has_surplus() and self._is_running.get().acquire(blocking=False):
            start_native_thread(self._run)

    def _run(self) -> None:
        while self._has_surplus():
            pool: Any = self._engine.pool
            self._unused = sys.maxsize
            get_native("time", "sleep", time.sleep)(LINGER)
            for _ in range(min(self._unused, pool.checkedin() - self._keep)):
                with suppress(Empty):  # QueuePool can only close all of its connections
                    pool._pool.get(False).close()
                    pool._dec_overflow()
        self._is_running.get().release()
        self._start_if_needed()  # a checkout may have found this thread still running
