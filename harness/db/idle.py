"""Close the connections that a process needs only now and then, such as to record a retry."""

import threading
import time
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import event
from sqlalchemy.util.queue import Empty

from harness.db.database import Database

#: Seconds for which a surplus connection stays open, so that a run of retries does not reconnect for each.
LINGER = 1.0
_kept_until: "WeakKeyDictionary[Database, float]" = WeakKeyDictionary()


def keep_open(database: Database, seconds: float) -> None:
    """Let `database` keep one idle connection more than usual for `seconds`."""
    _kept_until[database] = time.monotonic() + seconds


class IdleCloser:
    """Keep only `keep` idle connections in the pool of `database`. A thread runs while there are more."""

    def __init__(self, database: Database, keep: int) -> None:
        self._database, self._engine, self._keep = database, database.engine, keep
        self._is_running = threading.Lock()
        #: The lowest number of idle connections in the current period. That many were not needed.
        self._unused = 0
        event.listen(self._engine, "checkout", self._on_checkout)

    def _on_checkout(self, *_: Any) -> None:
        pool: Any = self._engine.pool
        self._unused = min(self._unused, pool.checkedin())
        self._start_if_needed()

    def _has_surplus(self) -> bool:
        pool: Any = self._engine.pool
        return bool(pool.checkedin() + pool.checkedout() > self._keep)

    def _start_if_needed(self) -> None:
        if self._has_surplus() and self._is_running.acquire(blocking=False):
            threading.Thread(target=self._run, name="harness-idle-closer", daemon=True).start()

    def _run(self) -> None:
        while self._has_surplus():
            pool: Any = self._engine.pool
            self._unused = pool.size()
            time.sleep(LINGER)
            keep = self._keep + (time.monotonic() < _kept_until.get(self._database, 0.0))
            for _ in range(min(self._unused, pool.checkedin() - keep)):
                with suppress(Empty):  # QueuePool can only close all of its connections
                    pool._pool.get(False).close()
                    pool._dec_overflow()
        self._is_running.release()
        self._start_if_needed()  # a checkout may have found this thread still running
