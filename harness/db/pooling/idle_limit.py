"""Keep the idle connections of all copies of an asyncio pool within the size of the original.

Threads cannot hand a connection over, so each closes its own surplus, and connects again on demand.
"""

import asyncio
import logging
import math
import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from contextvars import Context

from sqlalchemy.pool import ConnectionPoolEntry, Pool, PoolProxiedConnection, QueuePool
from sqlalchemy.util import await_only, greenlet_spawn

from harness.db.native_threads import NativeLock
from harness.db.statements import Effect, inspect_sql

log = logging.getLogger("harness")

#: Seconds for which a surplus connection stays open, so that a job's consecutive transactions do not reconnect.
LINGER = 0.05
#: The number of threads that reconnect at a time. Jobs that end their waits together would otherwise all do so at once.
_CONNECTING = 6
#: Seconds to wait for a turn to connect, and for a connection to close.
_TIMEOUT = 5.0
#: A statement that only calls the application's code, such as `SELECT set_tenant(7)`, may change the session unseen.
_CALLS_ROUTINE = re.compile(
    r"\s*(?:call\b|do\b|select\s+(?:\*\s+from\s+)?(?!pg_|current_|now\b)[\w.]+\s*\((?!.*\bfrom\b))", re.DOTALL
)


class IdleLimit:
    """Limits the idle connections of all copies of one pool, and how many threads reconnect at once."""

    def __init__(self, pool: QueuePool, list_copies: Callable[[], list[QueuePool]]) -> None:
        self._size = pool.size() + max(pool._max_overflow, 0) if pool.size() else math.inf
        self._list_copies = list_copies
        self._lock = NativeLock()
        self._line: list[Future[None]] = []
        self._is_reported = False

    def connect(self, copy: QueuePool) -> PoolProxiedConnection:
        """Check out a connection. The number of connections in use is limited only within each copy."""
        must_queue = not (copy.checkedin() or copy.checkedout()) and len(self._list_copies()) > self._size
        with self._take_turn() if must_queue else nullcontext():
            return Pool.connect(copy)

    def remove_surplus(self, copy: QueuePool) -> list[ConnectionPoolEntry]:
        """Take the idle connections that exceed the limit out of `copy`. The caller closes them."""
        removed = []
        with self._lock:
            while copy.checkedin() and sum(each.checkedin() for each in self._list_copies()) > self._size:
                removed.append(copy._pool.get(block=False))
                copy._dec_overflow()
        if removed and not self._is_reported:
            self._is_reported = True
            message = (
                "Async jobs keep at most %d idle connections of an engine, so other threads reconnect for each job. "
                "If that is too slow and PostgreSQL has connections to spare, raise pool_size to the concurrency. "
                "Session state across transactions needs a held connection: use `async with engine.connect()`."
            )
            log.warning(message, self._size)
        return removed

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        """Wait without blocking the event loop. A long wait ends in a connection, never in an error."""
        turn: Future[None] = Future()
        try:
            with self._lock:
                self._line.append(turn)
                self._advance()
            if not turn.done():
                await_only(asyncio.wait([asyncio.wrap_future(turn)], timeout=_TIMEOUT))
            yield
        finally:
            with self._lock:
                self._line.remove(turn)
                self._advance()

    def _advance(self) -> None:
        for turn in self._line[:_CONNECTING]:
            if not turn.done():
                turn.set_result(None)


class SurplusCloser:
    """Closes the surplus connections of one event loop, while its job waits and when the job ends."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: For each copy that has had a connection returned, its limit and the timer that will apply it.
        self._pending: dict[QueuePool, tuple[IdleLimit, asyncio.TimerHandle]] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._has_session_state = False

    def note_statement(self, sql: str) -> None:
        """Keep the job's connections until it ends if `sql` may leave state on one, such as an advisory lock.

        The text has to decide, because PostgreSQL cannot list a session's custom settings.
        """
        traits = inspect_sql(sql)
        if traits.effect is not Effect.none or _CALLS_ROUTINE.match(traits.code):
            self._has_session_state = True

    def note_return(self, copy: QueuePool, limit: IdleLimit) -> None:
        """Apply `limit` once `copy` has been left alone for a moment."""
        if copy in self._pending:
            self._pending[copy][1].cancel()
        self._pending[copy] = limit, self._loop.call_later(LINGER, self._apply_limit, copy)

    def finish(self) -> None:
        """Close the surplus now. The loop has stopped, and may not run again for hours."""
        self._has_session_state = False
        for copy in list(self._pending):
            self._apply_limit(copy)
        if closing := list(self._closing):  # the set may be empty by the time that the wait begins
            self._loop.run_until_complete(asyncio.wait(closing, timeout=_TIMEOUT))

    def _apply_limit(self, copy: QueuePool) -> None:
        if self._has_session_state:
            return
        limit, timer = self._pending.pop(copy)
        timer.cancel()
        for entry in limit.remove_surplus(copy):
            task = Context().run(self._loop.create_task, _close(entry))  # outside the job, which would cancel it
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


async def _close(entry: ConnectionPoolEntry) -> None:
    try:
        async with asyncio.timeout(_TIMEOUT):
            await greenlet_spawn(entry.close)
    except Exception as error:
        log.warning("Could not close an idle connection: %r", error)
