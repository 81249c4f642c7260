"""The transaction of an `async def` job on the application's asyncio engine.

The executor stays synchronous. It runs in one of SQLAlchemy's greenlets, from which it can await the driver and the
handler. Each thread keeps one event loop, and a pool whose connections belong to that loop.
"""

import asyncio
import contextvars
import os
import signal
import threading
import types
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.pool import Pool
from sqlalchemy.util import await_only, greenlet_spawn
from sqlalchemy.util.concurrency import in_greenlet

from harness.core.errors import UsageError
from harness.transaction.emulation.lock_holders import AsyncLockHolders
from harness.transaction.emulation.sessions import SessionsObserver
from harness.transaction.sqlalchemy.sessions_adapter import SessionsTransaction
from harness.transaction.transaction import T

#: The signal with which Celery's prefork pool delivers a soft time limit.
_SOFT_LIMIT = signal.SIGUSR1
#: By process and thread. A forked process leaves its parent's entries alone, because closing them would affect it.
_loops: dict[tuple[int, int], tuple[asyncio.AbstractEventLoop, dict[Engine, Pool]]] = {}


class AsyncTransaction(SessionsTransaction):
    """A job's transaction that the application's `AsyncSession`s join."""

    is_async = True
    _unawaited = 0

    def run(self, body: Callable[[], T]) -> T:
        if asyncio._get_running_loop() is not None:
            raise UsageError(
                f"Job {self.options.task} is async and cannot run eagerly inside an event loop. Send it with "
                "delay(), or await its function directly."
            )
        key = os.getpid(), threading.get_ident()
        if key not in _loops:
            _loops[key] = asyncio.new_event_loop(), {}
        loop, self._pools = _loops[key]
        self._writes: list[Callable[[], object]] = []
        self._statement_lock = asyncio.Lock()
        task = loop.create_task(greenlet_spawn(super().run, body), context=contextvars.copy_context())
        try:
            with self._forward_soft_limit(task):
                result: T = loop.run_until_complete(task)
                return result
        finally:
            if leftover := asyncio.all_tasks(loop):  # as asyncio.run() does
                for each in leftover:
                    each.cancel()
                loop.run_until_complete(asyncio.wait(leftover))

    def _open_connection(self) -> Connection:
        if self.engine not in self._pools:
            self._pools[self.engine] = self.engine.pool.recreate()
        return Connection(self.engine, self._pools[self.engine].connect())

    def _create_observer(self) -> SessionsObserver:
        observer = super()._create_observer()
        state = observer.state
        state.exclusive = self._exclusive
        state.holders = AsyncLockHolders(state.observer)
        return observer

    def can_send(self) -> bool:
        return in_greenlet()

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        await_only(self._statement_lock.acquire())
        try:
            yield
        finally:
            self._statement_lock.release()

    def resolve(self, awaitable: Awaitable[T]) -> T:
        result: T = await_only(self._raise_timeout_in(awaitable))
        return result

    def write(self, statements: Callable[[], object]) -> None:
        self._writes.append(statements)
        self.guard.pending.append(self._run_writes)

    def _run_writes(self) -> None:
        writes, self._writes = self._writes, []
        for statements in writes:
            statements()

    def invoke(self, operation: Callable[[], None]) -> Awaitable[None]:
        async def run() -> None:
            self._unawaited -= 1
            await greenlet_spawn(operation)

        self._unawaited += 1
        return run()

    def finish(self) -> None:
        if self._unawaited:
            self.finishing = True
            self.guard.fail("job.commit() and job.checkpoint() must be awaited in an async job.")
        super().finish()
        self._run_writes()

    def _settle(self, *, implicit: bool) -> None:
        super()._settle(implicit=implicit)
        self._run_writes()

    @contextmanager
    def _forward_soft_limit(self, task: "asyncio.Task[Any]") -> Iterator[None]:
        """Deliver the pool's soft time limit to the handler. Raised inside the event loop, it would never get there."""
        previous = signal.getsignal(_SOFT_LIMIT)
        loop = task.get_loop()
        if threading.current_thread() is not threading.main_thread() or not callable(previous):
            yield
            return

        def forward(number: int, frame: types.FrameType | None) -> None:
            try:
                previous(number, frame)
            except Exception as error:
                if asyncio.current_task(loop) is not None:
                    raise  # blocking code is running
                self._timeout = error
                loop.call_soon_threadsafe(
                    lambda: self._timeout and self.guard.active and not self.finishing and task.cancel()
                )

        signal.signal(_SOFT_LIMIT, forward)
        try:
            yield
        finally:
            signal.signal(_SOFT_LIMIT, previous)

    @types.coroutine
    def _raise_timeout_in(self, awaitable: Awaitable[T]) -> Generator[Any, None, T]:
        """Await, replacing the cancellation for a soft time limit with the exception that handlers catch."""
        steps = awaitable.__await__()
        error: BaseException | None = None
        while True:
            try:
                waiting_for = steps.send(None) if error is None else steps.throw(error)
            except StopIteration as end:
                result: T = end.value
                return result
            try:
                error = yield waiting_for
            except BaseException as raised:
                error = raised
                if isinstance(raised, asyncio.CancelledError) and self._timeout and (task := asyncio.current_task()):
                    task.uncancel()
                    error, self._timeout = self._timeout, None
