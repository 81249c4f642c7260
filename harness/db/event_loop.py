"""The event loop on which a thread runs its async jobs, and the connections that belong to that loop.

A connection works only on the loop that opened it. On this loop, every asyncio engine therefore uses a copy of its
pool. The original is left to other loops, such as that of a plain task's `asyncio.run()`.
"""

import _thread
import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar
from weakref import WeakSet

from sqlalchemy.pool import AsyncAdaptedQueuePool, NullPool, Pool, PoolProxiedConnection, QueuePool
from sqlalchemy.util.concurrency import greenlet_spawn, in_greenlet

from harness.core.errors import UsageError
from harness.core.failure import is_application_file
from harness.core.forks import after_fork, detect_fork
from harness.db.native_threads import get_native

log = logging.getLogger("harness")
T = TypeVar("T")

#: The attribute of a pool that maps each `JobLoop` to its copy. The copies are thus collected with their engine.
_COPIES = "harness_copies"
#: A copy shares these listeners with its original. Those of `connect` come with a lock that belongs to one loop.
_SHARED_EVENTS = ("checkout", "checkin", "reset", "invalidate", "soft_invalidate", "close", "detach", "close_detached")
#: Seconds to wait for the connections of a disposed pool to close.
_CLOSE_TIMEOUT = 5.0

#: By native thread, which all of gevent's greenlets share.
_loops: dict[int, "JobLoop"] = {}
#: What a forked process has inherited. Collecting it would close the parent's connections.
_inherited: list[object] = []
_IS_IN_JOB: ContextVar[bool] = ContextVar("harness_in_event_loop", default=False)


class JobLoop:
    """A thread's event loop, which runs only while one of its jobs does."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.pools: WeakSet[Pool] = WeakSet()
        self._disposed: list[Pool] = []
        #: Held while the loop runs. On gevent, this makes async jobs take turns.
        self._lock = threading.Lock()

    @classmethod
    def get(cls) -> "JobLoop":
        """Return this thread's loop."""
        detect_fork()
        thread = _identify_thread()
        return _loops.get(thread) or _loops.setdefault(thread, cls())

    @staticmethod
    def find_running() -> "JobLoop | None":
        """Return this thread's loop if it is the one that runs the caller."""
        found = _loops.get(_identify_thread())
        return found if found is not None and found.loop is asyncio._get_running_loop() else None

    def run(self, job: str, start: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run the coroutine that `start` returns, then cancel the tasks that it has left, as `asyncio.run()` does.

        Raises UsageError inside an event loop.
        """
        running = asyncio._get_running_loop()
        if running is not None and (running is not self.loop or _IS_IN_JOB.get()):
            raise UsageError(
                f"Job {job} is async and cannot run eagerly inside an event loop. Send it with delay(), or await its "
                "function directly."
            )
        with self._lock:
            token = _IS_IN_JOB.set(True)
            try:
                return self.loop.run_until_complete(start())
            finally:
                _IS_IN_JOB.reset(token)
                if leftovers := asyncio.all_tasks(self.loop):
                    self.loop.run_until_complete(cancel_tasks(job, leftovers))
                self._close_disposed()

    def get_copy(self, pool: Pool) -> Pool:
        """Return this loop's copy of `pool`."""
        copies: dict[JobLoop, Pool] = vars(pool).setdefault(_COPIES, {})
        if (copy := copies.get(self)) is None:
            copy = copies[self] = type(pool).recreate(pool)
            self.pools.add(copy)
            for name in _SHARED_EVENTS:
                setattr(copy.dispatch, name, getattr(pool.dispatch, name).for_modify(pool.dispatch))
        # When one connection breaks, as in a restart, the engine tells only the original to replace the others.
        copy._invalidate_time = max(copy._invalidate_time, pool._invalidate_time)
        return copy

    def dispose(self, copy: Pool) -> None:
        """Close the idle connections of one of this loop's pools: now, or when the job in another thread has ended."""
        if self is self.find_running() and in_greenlet():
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
        while self._disposed and asyncio._get_running_loop() is None:
            with suppress(TimeoutError):
                closing = greenlet_spawn(QueuePool.dispose, self._disposed.pop())
                self.loop.run_until_complete(asyncio.wait_for(closing, _CLOSE_TIMEOUT))


async def cancel_tasks(job: str, tasks: "set[asyncio.Task[Any]]") -> None:
    """Cancel the tasks that a job has left running, and wait until they have cleaned up."""
    for task in tasks:
        code = getattr(task.get_coro(), "cr_code", None)
        if code is not None and is_application_file(code.co_filename) and not task.cancelling():
            message = "Job %s ended before its asyncio task %s(), which is cancelled. Await it, or make it a job."
            log.warning(message, job, code.co_qualname)
        task.cancel()
    await asyncio.wait(tasks)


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
    return Pool.connect(loop.get_copy(pool) if loop else pool)


def _dispose(pool: QueuePool) -> None:
    detect_fork()
    QueuePool.dispose(pool)
    for loop, copy in vars(pool).pop(_COPIES, {}).items():
        if loop in _loops.values():
            loop.dispose(copy)


def _identify_thread() -> int:
    return int(get_native("_thread", "get_ident", _thread.get_ident)())


def _leave_to_parent() -> None:
    _inherited.extend((loop, list(loop.pools)) for loop in _loops.values())
    _loops.clear()


after_fork(_leave_to_parent)
