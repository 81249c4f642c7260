"""The event loop on which a thread runs its async jobs, and the connections that belong to that loop.

A connection works only on the loop that opened it. On this loop, every asyncio engine therefore uses a copy of its
pool. The original is left to other loops, such as that of a plain task's `asyncio.run()`.
"""

import _thread
import asyncio
import atexit
import logging
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Dialect
from sqlalchemy.pool import AsyncAdaptedQueuePool, ConnectionPoolEntry, NullPool, Pool, PoolProxiedConnection, QueuePool
from sqlalchemy.util.concurrency import greenlet_spawn, in_greenlet

from harness.core.errors import UsageError
from harness.core.forks import after_fork, detect_fork
from harness.db.listeners import add_listener
from harness.db.native_threads import get_native
from harness.db.pooling.idle_limit import IdleLimit, SurplusCloser

log = logging.getLogger("harness")

#: The attribute of a pool that maps each `JobLoop` to its copy. The copies are thus collected with their engine.
_COPIES = "harness_copies"
#: The attribute of a pool that holds the `IdleLimit` of its copies.
_LIMIT = "harness_idle_limit"
#: Seconds for which `JobLoop.keep_connections` lasts.
KEEP_FOR = 10.0
#: A copy shares these listeners with its original. Those of `connect` come with a lock that belongs to one loop.
_SHARED_EVENTS = ("checkout", "checkin", "reset", "invalidate", "soft_invalidate", "close", "detach", "close_detached")
#: Seconds to wait for the connections of a disposed pool to close.
_CLOSE_TIMEOUT = 5.0
#: Seconds for which an exiting process waits for the tasks of clients to clean up.
_EXIT_TIMEOUT = 1.0
#: Each loop that is closed with its connections open multiplies the probation of later loops by this factor.
_PROBATION_FACTOR = 10

_identify_thread: Callable[[], int] = get_native("_thread", "get_ident", _thread.get_ident)
#: By native thread, which all of gevent's greenlets share.
_loops: dict[int, JobLoop] = {}
#: What a forked process has inherited. Collecting it would close the parent's connections.
_inherited: list[object] = []
_IS_IN_JOB: ContextVar[bool] = ContextVar("harness_in_event_loop", default=False)


class JobLoop:
    """The event loop of a thread's jobs: the one that the application had set before the first job, or a new one."""

    loop: asyncio.AbstractEventLoop

    def __init__(self, *, probation: int = 0) -> None:
        theirs = _find_current_loop()
        taken = [*_inherited, *(each.loop for each in list(_loops.values()))]
        if theirs is None or theirs.is_closed() or theirs.is_running() or theirs in taken:
            self.loop = asyncio.new_event_loop()
        else:
            self.loop = theirs
        #: Whether the application may run the loop too, and have tasks on it.
        self._is_borrowed = self.loop is theirs
        #: A closed loop cannot close its connections, so a borrowed one keeps none for this many calls of `run`.
        self._probation = probation
        self._runs = 0
        self.pools: WeakSet[Pool] = WeakSet()
        self._disposed: list[Pool] = []
        self._surplus = SurplusCloser(self.loop)
        self._keep_until = 0.0
        #: The main thread, which runs the jobs of the prefork and solo pools, keeps its connections.
        self._is_main = threading.current_thread() is threading.main_thread()
        #: Held while a job runs the loop. On gevent, this makes async jobs take turns.
        self._lock = threading.Lock()

    @classmethod
    def get(cls) -> JobLoop:
        """Return this thread's loop."""
        detect_fork()
        thread = _identify_thread()
        if thread not in _loops:
            _loops[thread] = cls()
        elif _loops[thread]._is_lost():
            _loops[thread] = cls(probation=_loops[thread]._choose_next_probation())
        return _loops[thread]

    def _choose_next_probation(self) -> int:
        if self.loop.is_closed() and self._has_idle_connections():
            return max(self._probation, 1) * _PROBATION_FACTOR
        return self._probation

    def _has_idle_connections(self) -> bool:
        return any(copy.checkedin() for copy in self.pools if isinstance(copy, QueuePool))

    def _is_on_probation(self) -> bool:
        return self._is_borrowed and self._runs <= self._probation

    def _is_lost(self) -> bool:
        """Return whether the application has closed the loop, or runs it in another thread."""
        is_busy = self._is_borrowed and self.loop.is_running() and not self._lock.locked()
        return self.loop.is_closed() or (is_busy and asyncio._get_running_loop() is None)

    @staticmethod
    def find_running() -> JobLoop | None:
        """Return this thread's loop if it runs the caller, unless that is the application's own use of its loop."""
        found = _loops.get(_identify_thread())
        if found is None or found.loop is not asyncio._get_running_loop():
            return None
        return found if _IS_IN_JOB.get() or not found._is_borrowed else None

    def run[T](self, job: str, start: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run the coroutine that `start` returns. Raises UsageError inside an event loop."""
        running = asyncio._get_running_loop()
        is_other_greenlet = running is self.loop and self._lock.locked() and not _IS_IN_JOB.get()
        if running is not None and not is_other_greenlet:
            raise UsageError(
                f"Job {job} is async and cannot run eagerly inside an event loop. Send it with delay(), or await "
                "its function directly."
            )
        with self._lock:
            self._runs += 1
            token = _IS_IN_JOB.set(True)
            task = self.loop.create_task(start())
            try:
                return self.loop.run_until_complete(task)
            finally:
                _IS_IN_JOB.reset(token)
                if task.cancel():  # an exception such as SystemExit has stopped the loop
                    self.loop.run_until_complete(asyncio.wait([task]))
                if self._is_on_probation():
                    self._disposed.extend(copy for copy in self.pools if isinstance(copy, QueuePool))
                try:
                    self._surplus.finish()
                    self._close_disposed()
                except Exception as error:  # the job may have committed, and must not run again
                    log.warning("Could not close an idle connection: %r", error)

    def stop_clients(self) -> None:
        """Cancel the tasks that have outlived their jobs, and let them clean up. A borrowed loop is left alone."""
        if self._is_borrowed or self.loop.is_closed() or self._lock.locked():
            return
        if tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.loop.run_until_complete(asyncio.wait(tasks, timeout=_EXIT_TIMEOUT))

    def keep_connections(self) -> None:
        """Exempt this loop from the limit on idle connections for a while. Atomic jobs need one in every thread."""
        self._keep_until = time.monotonic() + KEEP_FOR

    def _is_limited(self) -> bool:
        return len(_loops) > 1 and not self._is_main and time.monotonic() >= self._keep_until

    def connect(self, pool: Pool) -> PoolProxiedConnection:
        """Check out a connection from this loop's copy of `pool`."""
        copies: dict[JobLoop, Pool] = vars(pool).setdefault(_COPIES, {})
        if (copy := copies.get(self)) is None:
            for other in list(copies):
                if other.loop.is_closed() and not other._has_idle_connections():
                    copies.pop(other, None)
            copy = copies[self] = self._create_copy(pool)
        # When one connection breaks, as in a restart, the engine tells only the original to replace the others.
        copy._invalidate_time = max(copy._invalidate_time, pool._invalidate_time)
        if self._is_limited() and isinstance(copy, QueuePool):
            limit: IdleLimit = vars(pool)[_LIMIT]
            return limit.connect(copy)
        return Pool.connect(copy)

    def _create_copy(self, pool: Pool) -> Pool:
        copy = type(pool).recreate(pool)
        self.pools.add(copy)
        for name in _SHARED_EVENTS:
            setattr(copy.dispatch, name, getattr(pool.dispatch, name).for_modify(pool.dispatch))
        if isinstance(copy, QueuePool):
            copy.checkedin()  # this creates its queue, which two threads must not do at once
        if isinstance(copy, QueuePool) and not self._is_main:
            limit = vars(pool).setdefault(_LIMIT, IdleLimit(copy, partial(_list_copies, pool)))
            copy._do_return_conn = partial(self._take_back, copy, limit)  # type: ignore[method-assign]
            if isinstance(pool._dialect, Dialect):
                for name in ("do_execute", "do_executemany", "do_execute_no_params"):
                    add_listener(pool._dialect, name, _note_statement)
        return copy

    def _take_back(self, copy: QueuePool, limit: IdleLimit, record: ConnectionPoolEntry) -> None:
        type(copy)._do_return_conn(copy, record)
        # The garbage collector may return a connection in any thread.
        if self._is_limited() and self.loop is asyncio._get_running_loop():
            self._surplus.note_return(copy, limit)

    def dispose(self, copy: Pool) -> None:
        """Close the idle connections of one of this loop's pools: now, or when the job in another thread has ended."""
        if self.loop is asyncio._get_running_loop() and in_greenlet():
            QueuePool.dispose(copy)  # type: ignore[arg-type]
            return
        self._disposed.append(copy)
        if not self._lock.acquire(blocking=False):
            return
        try:
            if asyncio._get_running_loop() is None:
                self._close_disposed()
                return
            # A thread runs one loop at a time. If there can be no other thread, the next job closes the connections.
            with suppress(RuntimeError), ThreadPoolExecutor(1) as thread:
                thread.submit(self._close_disposed).result()
        finally:
            self._lock.release()

    def _close_disposed(self) -> None:
        while self._disposed and not (asyncio._get_running_loop() or self.loop.is_running() or self.loop.is_closed()):
            with suppress(TimeoutError):
                closing = greenlet_spawn(QueuePool.dispose, self._disposed.pop())
                self.loop.run_until_complete(asyncio.wait_for(closing, _CLOSE_TIMEOUT))


def stop_clients(**_: object) -> None:
    """End the tasks on every thread's loop before the process exits."""
    detect_fork()
    for loop in list(_loops.values()):
        loop.stop_clients()


def _find_current_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop that is set in this thread, without creating one."""
    try:
        return asyncio.get_event_loop()
    except RuntimeError:
        return None


def separate_pools() -> None:
    """Have asyncio engines use a copy of their pool on a job's loop. Nothing changes for any other caller.

    SQLAlchemy has no event that can choose a pool or replace its connection.
    """
    AsyncAdaptedQueuePool.connect = NullPool.connect = _connect  # type: ignore[method-assign,assignment]
    AsyncAdaptedQueuePool.dispose = _dispose  # type: ignore[method-assign,assignment]


def _connect(pool: Pool) -> PoolProxiedConnection:
    # Of a NullPool, only the lock around its `connect` listeners belongs to a loop.
    has_state = pool._is_asyncio and (isinstance(pool, QueuePool) or pool.dispatch.connect)
    loop = JobLoop.find_running() if has_state else None
    return loop.connect(pool) if loop else Pool.connect(pool)


def _note_statement(cursor: object, sql: str, *_: object) -> None:
    if loop := JobLoop.find_running():
        loop._surplus.note_statement(sql)


def _list_copies(pool: Pool) -> list[QueuePool]:
    """Return the copies of `pool` that the threads of this process use."""
    copies = vars(pool).get(_COPIES, {})
    return [copy for loop in list(_loops.values()) if (copy := copies.get(loop)) is not None]


def _dispose(pool: QueuePool) -> None:
    detect_fork()
    QueuePool.dispose(pool)
    for loop, copy in vars(pool).pop(_COPIES, {}).copy().items():  # another thread may be connecting
        if loop in _loops.values():
            loop.dispose(copy)


def _leave_to_parent() -> None:
    _inherited.extend((loop, list(loop.pools)) for loop in _loops.values())
    _inherited.append(_find_current_loop())
    _loops.clear()


after_fork(_leave_to_parent)
atexit.register(stop_clients)
