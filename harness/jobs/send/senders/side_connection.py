"""A connection of the process's own, for a transaction whose connection cannot be used without an `await`."""

import logging
import math
import os
import threading
import time
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, finalize

from harness.core.errors import HarnessError
from harness.core.forks import PerProcess
from harness.core.text import masked, safe_str
from harness.db.database import Database
from harness.db.timeouts.deadlines import WATCHDOG, time_limit
from harness.jobs.send.senders.transaction import SenderTransaction

log = logging.getLogger("harness")

#: Seconds for which a send may wait for this connection, and for which no send tries again after a failure.
TIMEOUT = 1.0
RETRY_AFTER = 30.0
#: The most advisory locks that one process holds. The server's table of locks is finite.
MAX_LOCKS = 1000

_NO_CONNECTION = "For %g s, jobs that an AsyncSession sends may not wait for its commit. Could not connect: %s"

type Lock = tuple[int, int]


class NoSideConnection(HarnessError):
    """The connection failed a moment ago, or leads to a pooler, behind which neither a lock nor a PID is ours."""


class SideConnection:
    """Runs statements in autocommit mode, and holds advisory locks for as long as a transaction is open."""

    def __init__(self) -> None:
        self._raw: Any = None
        self._pid = os.getpid()
        self._turn = threading.RLock()
        self._not_before = 0.0
        self._locks: dict[Lock, SenderTransaction] = {}

    @staticmethod
    def of(database: Database) -> SideConnection:
        """Return this process's connection to a database."""
        new = SideConnection()
        if (found := _connections.get().setdefault(database, new)) is new:
            finalize(database, new.close)
        return found

    def ask(self, database: Database, columns: str) -> Any:
        """Select one row. Raises NoSideConnection, or an error of the driver."""
        with self._turn:
            if self._raw is not None:
                with suppress(database.engine.dialect.loaded_dbapi.Error):  # it may have been closed long ago
                    return self._select(columns)
            self._open(database)
            return self._select(columns)

    def hold(self, database: Database, lock: Lock, owner: SenderTransaction, columns: str = "NULL") -> Any:
        """Take a lock until `owner` has ended, and return `columns`. Raises as `ask` does."""
        with self._turn:
            self.release_ended()
            if len(self._locks) >= MAX_LOCKS:
                raise NoSideConnection(f"{MAX_LOCKS} transactions of this process are already being waited for")
            _, *row = self.ask(database, f"pg_advisory_lock_shared{lock}, {columns}")
            self._locks[lock] = owner
        owner.call_at_end(self.release_ended)
        return row

    def release_ended(self) -> None:
        """Release the locks of the transactions that have ended. A failure closes the connection, which does too."""
        with self._turn, suppress(Exception):
            if ended := [lock for lock, owner in self._locks.items() if not owner.is_open]:
                for lock in ended:
                    del self._locks[lock]
                self._select(" AND ".join(f"pg_advisory_unlock_shared{lock} IS NOT NULL" for lock in ended))

    def close(self) -> None:
        """Close the connection, which releases its locks."""
        raw, self._raw = self._raw, None
        self._locks.clear()
        if raw is not None and self._pid == os.getpid():  # a forked child must not end its parent's session
            with suppress(Exception):  # a broken connection cannot close cleanly, and is dropped anyway
                raw.close()

    def _open(self, database: Database) -> None:
        if time.monotonic() < self._not_before:
            raise NoSideConnection("the harness has no direct connection to its database")
        self._not_before = time.monotonic() + RETRY_AFTER
        try:
            with time_limit(TIMEOUT):
                self._raw = database.open_unpooled()
            [pid] = self._select("pg_backend_pid()")
        except Exception as error:
            log.warning(_NO_CONNECTION, RETRY_AFTER, masked(safe_str(error)))
            raise
        if pid != self._raw.info.backend_pid:
            self.close()
            self._not_before = math.inf
            raise NoSideConnection("the harness's connections lead to a pooler")
        self._not_before = 0.0

    def _select(self, columns: str) -> Any:
        raw = self._raw
        with time_limit(TIMEOUT):
            WATCHDOG.watch(raw)
        try:
            try:
                with raw.cursor() as cursor:
                    cursor.execute(f"SELECT {columns}")
                    return cursor.fetchone()
            finally:
                WATCHDOG.release(raw)
        except BaseException:
            self.close()
            raise


_connections = PerProcess(WeakKeyDictionary[Database, SideConnection])
