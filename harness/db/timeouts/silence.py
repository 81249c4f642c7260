"""Tell a connection that has gone silent from a slow statement, by asking PostgreSQL on a new connection.

A proxy that stops forwarding still answers TCP keepalives, so the driver would wait forever. A plain timeout would end
slow statements too, and each attempt behind a lock would leave one more session waiting on the server.
"""

import logging
import os
import time
from collections import deque
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from threading import get_native_id
from time import sleep
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine

from harness.core.forks import after_fork, detect_fork
from harness.core.shutdown import SHUTDOWN
from harness.db.dbapi.drivers import TxStatus, get_backend_pid, get_status
from harness.db.native_threads import NativeEvent, NativeLock, get_native, start_native_thread
from harness.db.timeouts.deadlines import TIMEOUT, shut_down
from harness.db.timeouts.giving_up import SILENT_SERVER, is_timeout
from harness.db.timeouts.orphans import END_SESSIONS, HAS_XID, OwnTransaction, evaluate
from harness.db.timeouts.sockets import measure_silence

log = logging.getLogger("harness")

#: The most and fewest seconds that a statement waits before PostgreSQL is asked about it.
PATIENCE = 10.0
LEAST_PATIENCE = 2.0
#: Seconds that the question may take.
ANSWER_TIMEOUT = 5.0
#: The most seconds between questions about a statement that is running.
LONGEST_GAP = 60.0
#: Seconds between looks at the connections.
_EVERY = 0.5
#: The most seconds to wait for the thread to end.
_END_TIMEOUT = 2.0
#: Seconds by which the server's clock may drift from ours while a connection is silent.
_CLOCK_ERROR = 0.01
#: Seconds for which a job's statement may be in a pooler's queue. PgBouncer gives up after 120 by default.
LONGEST_QUEUE = 150.0
#: Whether this context works for a job, which a wrong guess could fail. The harness's own loops just reconnect.
FOR_JOB: ContextVar[bool] = ContextVar("harness_for_job", default=False)
#: A session in which the server waits for its client.
_IS_IDLE = "starts_with(state, 'idle') IS TRUE"
_IS_SAME = f"pid = %(pid)s AND backend_start < now() - (%(waited)s - {_EVERY}) * interval '1 s'"
_HAS_RESTED = f"{_IS_IDLE} AND state_change < now() - %(waited)s * interval '0.5 s'"
_IS_WORKING = f"EXISTS (SELECT FROM pg_stat_activity WHERE ({_IS_SAME}) IS NOT FALSE AND NOT ({_HAS_RESTED}))"
_AGES = "BETWEEN %(youngest)s * interval '1 s' AND %(oldest)s * interval '1 s'"
#: A pipeline starts many statements in one wait. A pooler may send the question to a standby, which cannot tell.
_ANY_IS_WORKING = f"""pg_is_in_recovery() OR EXISTS (
    SELECT FROM pg_stat_activity WHERE usename = session_user AND datname = current_database() AND NOT {_IS_IDLE}
    AND (now() - query_start {_AGES} OR now() - xact_start {_AGES}) IS NOT FALSE)"""
_XID_IS_WORKING = (
    f"pg_is_in_recovery() OR EXISTS (SELECT FROM pg_stat_activity WHERE {HAS_XID} AND NOT ({_HAS_RESTED}))"
)
_SESSION_AGE = (
    "(SELECT extract(epoch FROM now() - backend_start)::float FROM pg_stat_activity WHERE pid = pg_backend_pid())"
)
_BEGAN_IN_USE = "pid = %(pid)s AND extract(epoch FROM xact_start) BETWEEN %(earliest)s AND %(latest)s"


class WatchedDatabase(Protocol):
    """The part of `Database` that the detector uses."""

    engine: Engine
    patience: float | None

    def clone(self) -> WatchedDatabase: ...

    def connect_in_autocommit_mode(self) -> AbstractContextManager[Connection]: ...

    def distrust_idle_connections(self) -> None: ...

    def dispose(self) -> None: ...


class WatchedJob(Protocol):
    """The part of `JobTransaction` that the detector uses."""

    def is_in_handler(self) -> bool: ...

    def can_only_be_waiting(self) -> bool: ...

    def get_identity(self) -> OwnTransaction | None: ...


@dataclass(slots=True)
class _Use:
    """One use of a connection. Its times are monotonic."""

    database: WatchedDatabase
    #: The job whose transaction is on the connection.
    job: WatchedJob | None
    is_for_job: bool = field(default_factory=FOR_JOB.get)
    began: float = field(default_factory=time.monotonic)
    #: The seconds for which the current statement has waited, and after which to ask about it next.
    waited: float = 0.0
    ask_after: float = 0.0
    #: Whether the system has confirmed that this is one wait, and not a series of short statements.
    is_exact: bool = False
    #: When a later statement first got through the pooler, so that this one cannot have been queued any more.
    overtaken_at: float | None = None
    #: The same as `ask_after`, for a use that holds up a shutdown.
    ask_at_shutdown_after: float = LEAST_PATIENCE

    @property
    def holds_up_shutdown(self) -> bool:
        """Whether a stopping worker waits for this use, although it serves no handler."""
        return SHUTDOWN.has_begun and not (self.job is not None and self.job.is_in_handler())


class _Orphan(NamedTuple):
    """The session of a closed connection. The server may not have noticed, and then keeps its transaction's locks."""

    database: WatchedDatabase
    transaction: OwnTransaction | None
    pid: int
    #: The monotonic times between which any transaction of its last use began.
    used_since: float
    waiting_since: float


def choose_patience(lease: float) -> float:
    """Return a `Database.patience` that leaves time to renew a lease of this many seconds on a new connection."""
    return min(max(lease / 3, LEAST_PATIENCE), PATIENCE)


class SilenceDetector:
    """Breaks the connections whose reply will never come. A thread runs while any connection is in use."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._uses: WeakKeyDictionary[Any, _Use] = WeakKeyDictionary()
        self._orphans: deque[_Orphan] = deque(maxlen=100)
        self._orphans_at = 0.0
        self._lock = NativeLock()
        self._is_running = False
        self._wake = NativeEvent()
        self._thread_id = 0

    def watch(self, raw: Any, database: WatchedDatabase, job: WatchedJob | None = None) -> None:
        """Watch a driver's connection to `database` until `release`.

        The statement of a `job` may have run for hours, so it also outlasts an unreachable server.
        """
        if database.patience is not None:
            detect_fork()
            with self._lock:
                self._uses[raw] = _Use(database, job)
                if not self._is_running:
                    with suppress(RuntimeError):  # Python starts no thread while it is shutting down
                        start_native_thread(self._run)
                        self._is_running = True

    def release(self, raw: Any, *_: Any) -> None:
        """Stop watching a connection."""
        if raw is not None:
            with self._lock:
                self._uses.pop(raw, None)

    def end_idle_thread(self) -> None:
        """Let the thread end now if no connection is in use, so that the caller can fork without it."""
        deadline = time.monotonic() + _END_TIMEOUT
        # A thread outlives its function by a moment, and Python cannot join a native one.
        while self._is_running or os.path.exists(f"/proc/self/task/{self._thread_id}"):
            if self._uses or self._orphans or time.monotonic() > deadline:
                return
            self._wake.set()
            get_native("time", "sleep", sleep)(0.001)
        self._wake.clear()

    def _run(self) -> None:
        self._thread_id = get_native_id()
        TIMEOUT.set(ANSWER_TIMEOUT)
        is_running = True
        while is_running:
            if not self._wake.wait(_EVERY):
                self._look()
            with self._lock:
                is_running = self._is_running = bool(self._uses or self._orphans)

    def _look(self) -> None:
        overdue: dict[WatchedDatabase, list[tuple[Any, _Use]]] = {}
        with self._lock:
            for raw, use in list(self._uses.items()):
                if _note_wait(raw, use, _EVERY):
                    overdue.setdefault(use.database, []).append((raw, use))
        if self._orphans and time.monotonic() >= self._orphans_at:
            self._orphans_at = time.monotonic() + ANSWER_TIMEOUT
            overdue.setdefault(self._orphans[0].database, [])
        for database, uses in overdue.items():
            try:
                self._ask(database, uses)
            except Exception as error:
                log.debug("Could not ask PostgreSQL about a slow statement: %r", error)
                # Any other error comes from a server that answers, or from a pooler whose queue is long.
                for raw, use in uses:
                    is_given_up = use.holds_up_shutdown and SILENT_SERVER.is_given_up
                    if is_given_up or (use.job is None and is_timeout(error)):
                        self._break(raw, use, "a new connection got no answer either")
            for _, use in uses:
                use.ask_at_shutdown_after = use.waited + LEAST_PATIENCE
                is_first = use.overtaken_at is not None and not use.ask_after
                use.ask_after = use.waited + (4 * _EVERY if is_first else min(use.waited, LONGEST_GAP))

    def _ask(self, database: WatchedDatabase, uses: list[tuple[Any, _Use]]) -> None:
        separate = database.clone()
        separate.patience = None
        connecting_since = time.monotonic()
        try:
            with separate.connect_in_autocommit_mode() as connection:
                probe = connection.connection.dbapi_connection
                is_direct = _is_direct(connection, connecting_since)
                for raw, use in uses:
                    if not _note_wait(raw, use) or _get_target(raw) != _get_target(probe):
                        continue
                    if is_direct:
                        is_working = evaluate(connection, _IS_WORKING, pid=get_backend_pid(raw), waited=use.waited)
                    else:
                        is_working = _may_be_working(use, connection)
                    if not is_working:
                        self._break(raw, use, "the server is not working on its statement")
                for orphan in [each for each in self._orphans if each.database is database]:
                    self._orphans.remove(orphan)
                    if orphan.transaction is not None:
                        orphan.transaction.end(connection)
                    elif is_direct and _keeps_sessions_apart(separate, connection):
                        _end_session(orphan, connection)
        finally:
            separate.dispose()

    def _break(self, raw: Any, use: _Use, reason: str) -> None:
        with self._lock, suppress(use.database.engine.dialect.loaded_dbapi.Error):
            if self._uses.get(raw) is not use or not _note_wait(raw, use):
                return
            del self._uses[raw]
            transaction = use.job.get_identity() if use.job else None
            waiting_since = time.monotonic() - use.waited
            self._orphans.append(_Orphan(use.database, transaction, get_backend_pid(raw), use.began, waiting_since))
            use.database.distrust_idle_connections()
            shut_down(raw)
        log.warning("Closed a connection to PostgreSQL that was silent for %.0f s: %s.", use.waited, reason)


def _note_wait(raw: Any, use: _Use, seconds: float = 0.0) -> bool:
    """Add `seconds` to the wait of a connection's statement, and return whether it is time to ask about it."""
    silence: float | None = 0.0
    with suppress(Exception):  # its own thread may close it at any moment
        if get_status(raw) == TxStatus.BUSY and (use.job is None or use.job.can_only_be_waiting()):
            silence = measure_silence(raw.fileno())
    use.is_exact = silence is not None
    use.waited += seconds
    if silence == 0 or (silence is not None and silence < use.waited - _EVERY):
        use.waited = silence
        use.ask_after = 0.0
        use.overtaken_at = None
        use.ask_at_shutdown_after = LEAST_PATIENCE
    if use.holds_up_shutdown:
        return use.waited >= (_EVERY if SILENT_SERVER.is_given_up else use.ask_at_shutdown_after)
    return use.waited >= max(use.ask_after, use.database.patience or PATIENCE)


def _is_direct(probe: Connection, connecting_since: float) -> bool:
    """Return whether a new connection has a session of its own.

    A pooler usually makes up the process ID. One that passes on a real ID serves the client from an older session.
    """
    return _is_in_own_session(probe) and bool(evaluate(probe, _SESSION_AGE) <= time.monotonic() - connecting_since)


def _keeps_sessions_apart(database: WatchedDatabase, probe: Connection) -> bool:
    """Return whether two clients stay in their sessions. A pooler would take turns with them, or reuse one for both."""
    with database.connect_in_autocommit_mode() as second:
        return all(map(_is_in_own_session, (second, second, probe)))


def _is_in_own_session(connection: Connection) -> bool:
    return bool(evaluate(connection, "pg_backend_pid()") == get_backend_pid(connection.connection.dbapi_connection))


def _may_be_working(use: _Use, probe: Connection) -> bool:
    """Return whether a session behind a pooler may be running the statement, or the pooler may have queued it."""
    if use.job is not None and (transaction := use.job.get_identity()) is not None:
        return bool(evaluate(probe, _XID_IS_WORKING, waited=use.waited, **transaction.get_parameters()))
    now = time.monotonic()
    # The probe may have overtaken the statement through another pooler at the same address.
    may_be_queued = (use.is_for_job or use.job is not None) and use.waited < LONGEST_QUEUE
    if use.overtaken_at is None or may_be_queued or not use.is_exact:
        use.overtaken_at = now
        return True
    ages = {"youngest": now - use.overtaken_at - 1, "oldest": now - use.began + ANSWER_TIMEOUT}
    return bool(evaluate(probe, _ANY_IS_WORKING, **ages))


def _end_session(orphan: _Orphan, probe: Connection) -> None:
    """End the session of a direct connection, if it is in the transaction that the connection's last use began."""
    offset = evaluate(probe, "extract(epoch FROM clock_timestamp())::float") - time.monotonic()
    times = {
        "earliest": orphan.used_since + offset - _CLOCK_ERROR,
        "latest": orphan.waiting_since + offset + 2 * _EVERY,
    }
    evaluate(probe, END_SESSIONS.format(_BEGAN_IN_USE), pid=orphan.pid, **times)


def _get_target(raw: Any) -> tuple[object, ...]:
    return raw.info.host, raw.info.port, raw.info.dbname, raw.info.user


DETECTOR = SilenceDetector()
after_fork(DETECTOR.reset)
