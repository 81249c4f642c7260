"""Run the harness's own transactions on the application's idle connection, so that a process needs no second one."""

import inspect
import os
import re
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from typing import Any

from psycopg2.extensions import connection as PgConnection
from psycopg2.extensions import cursor as PgCursor
from sqlalchemy import event

from harness.db.database import OWN_ISOLATION, Database
from harness.db.dbapi import batching
from harness.db.dbapi.cursors import CursorProxy
from harness.db.dbapi.direct import SessionTimeouts, read_timeouts
from harness.db.dbapi.drivers import TxStatus, get_status, unwrap, use_default_loaders
from harness.db.errors import READ_ONLY, causes, sqlstate
from harness.db.timeouts.deadlines import WATCHDOG
from harness.db.timeouts.silence import DETECTOR
from harness.db.timeouts.sockets import detect_dead_peer
from harness.failures.failure import Kind, classify
from harness.transaction.proxy import ConnectionProxy
from harness.transaction.transaction import CURRENT

#: Seconds for which the harness uses its own connections after it has found the application's to be read-only.
READ_ONLY_PAUSE = 60.0
#: The settings that a task may have left on its connection, and that would change the harness's results.
_RESTORED = (
    "statement_timeout",
    "lock_timeout",
    "idle_in_transaction_session_timeout",
    "synchronous_commit",
    "timezone",
)


class IdleConnectionProxy(ConnectionProxy):
    """A connection in autocommit mode, on which each transaction begins with the statements in `setup`."""

    def __init__(self, raw: Any, setup: str, timeouts: SessionTimeouts, *, autocommit: bool) -> None:
        super().__init__(raw)
        self.timeouts = timeouts
        # Statements that are sent together are a transaction even without BEGIN.
        self._is_explicit = not autocommit
        self._opening = setup if autocommit else f"BEGIN; {setup}"

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        if isinstance(self.raw, PgConnection):
            return use_default_loaders(super().cursor(cursor_factory=PgCursor))
        return CursorProxy(self._open_cursor(), self)

    def _open_cursor(self) -> Any:
        return use_default_loaders(super()._open_cursor())

    def fetch_first(self, sql: str, parameters: Any) -> Any:
        if self.begun:
            return super().fetch_first(sql, parameters)
        self.begun = True
        try:
            return super().fetch_first(f"{self._opening}; {sql}", parameters)
        finally:
            self.begun = self._is_explicit

    def _begin(self) -> None:
        self.run(self._opening)

    def _commit(self, before: list[str]) -> None:
        self.run(*before, "COMMIT")

    def _rollback(self) -> None:
        if get_status(self.raw) in (TxStatus.OPEN, TxStatus.FAILED):
            self.run("ROLLBACK")


class AppConnections(ABC):
    """Lets `database` reuse the application's idle connection, in the threads that have called `enable`."""

    #: Whether jobs may use a connection that this opens, which must then be prepared for them.
    has_jobs = True

    def __init__(self, database: Database) -> None:
        self.database = database
        self._thread = threading.local()
        #: Gives a transaction the role and settings of the harness's own connections. Empty until one was opened.
        self._setup = ""
        #: The host, port and database, and the timeouts, of the harness's own connections.
        self._target: tuple[object, ...] = ()
        self._timeouts = SessionTimeouts("0", 0)
        self._paused_until = 0.0
        event.listen(database.engine, "checkout", self._learn_role)

    @abstractmethod
    def take_idle(self) -> AbstractContextManager[Any]:
        """Provide a DBAPI connection that the application cannot use until the block ends, or None."""

    def enable(self, **_: Any) -> None:
        """Reuse the connection of the calling thread, which runs tasks one at a time. A forked process does not."""
        self._thread.pid = os.getpid()

    def _learn_role(self, raw: Any, record: Any, proxy: Any) -> None:
        self._target = _get_target(raw)
        if not self._setup:
            self._timeouts = read_timeouts(raw)
            role = batching.run(raw, "SELECT current_user::text")[0][0]
            raw.commit()
            escaped = re.sub(r"\W", lambda found: f"\\+{ord(found[0]):06X}", role)
            restored = "; ".join(f"SET LOCAL {name} TO DEFAULT" for name in _RESTORED)
            self._setup = f'SET TRANSACTION ISOLATION LEVEL {OWN_ISOLATION}; SET LOCAL ROLE U&"{escaped}"; {restored}'

    @contextmanager
    def reuse(self, *, autocommit: bool) -> Iterator[IdleConnectionProxy | None]:
        """Yield the application's connection, or None if it is not available."""
        is_enabled = getattr(self._thread, "pid", None) == os.getpid() and self._setup
        if not is_enabled or CURRENT.get() is not None or time.monotonic() < self._paused_until:
            yield None
            return
        with self.take_idle() as taken:
            raw = inspect.unwrap(unwrap(taken))
            kind: Any = type(raw)
            if not _is_driver_class(kind) or get_status(raw) != TxStatus.IDLE or _get_target(raw) != self._target:
                yield None
                return
            before, raw.autocommit = raw.autocommit, True
            try:
                WATCHDOG.watch(raw)
                DETECTOR.watch(raw, self.database)
                with detect_dead_peer(raw.fileno()):
                    yield IdleConnectionProxy(raw, self._setup, self._timeouts, autocommit=autocommit)
            except Exception as error:
                if READ_ONLY in map(sqlstate, causes(error)):
                    self._paused_until = time.monotonic() + READ_ONLY_PAUSE
                raise
            finally:
                if get_status(raw) != TxStatus.IDLE:
                    _abort(raw)
                WATCHDOG.release(raw)
                DETECTOR.release(raw)
                if get_status(raw) == TxStatus.IDLE:
                    raw.autocommit = before
                else:
                    raw.close()


@contextmanager
def ignore_errors() -> Iterator[None]:
    """Suppress any exception but a soft time limit, which the running handler has to see."""
    try:
        yield
    except Exception as error:
        if classify(error).kind is Kind.timed_out:
            raise


def _abort(raw: Any) -> None:
    """Try to end a transaction that a signal has interrupted, so that the application keeps its session."""
    with suppress(Exception):  # the caller closes a connection that stays busy
        if get_status(raw) == TxStatus.BUSY:  # only psycopg 3 runs signal handlers during a statement
            raw.cancel()
            while raw.pgconn.get_result() is not None:
                pass
        if get_status(raw) in (TxStatus.OPEN, TxStatus.FAILED):
            batching.run(raw, "ROLLBACK")


def _get_target(raw: Any) -> tuple[object, ...]:
    info = raw.info
    return info.host, info.port, info.dbname


@cache
def _is_driver_class(kind: type) -> bool:
    """Return whether a class is psycopg's own. Setting `autocommit` on an unknown proxy might have no effect."""
    return any(base.__module__.startswith("psycopg") for base in kind.__mro__)
