"""The transaction of an `async def` job on the application's asyncio engine.

The executor stays synchronous. It runs in one of SQLAlchemy's greenlets, from which it can await the driver and the
handler.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

from sqlalchemy.util import await_only, greenlet_spawn
from sqlalchemy.util.concurrency import in_greenlet

from harness.db.pooling.event_loop import JobLoop
from harness.transaction.emulation.lock_holders import AsyncLockHolders
from harness.transaction.emulation.sessions import SessionsObserver
from harness.transaction.guesses import SoftLimit
from harness.transaction.sqlalchemy.sessions_adapter import SessionsTransaction
from harness.transaction.types import UnawaitedCall


class AsyncTransaction(SessionsTransaction):
    """A job's transaction that the application's `AsyncSession`s join."""

    is_async = True
    soft_limit: SoftLimit

    def run[T](self, body: Callable[[], T]) -> T:
        self._writes: list[Callable[[], object]] = []
        self._statement_lock = asyncio.Lock()
        #: How many of the harness's own operations the handler is waiting for.
        self._operations = 0
        JobLoop.get().keep_connections()
        self.soft_limit = SoftLimit(lambda: self.guard.active and not (self.finishing and self._operations))
        try:
            result: T = self.soft_limit.run(self.options.task, partial(greenlet_spawn, super().run, body))
            return result
        finally:
            del self.soft_limit  # which refers to this transaction

    def _create_observer(self) -> SessionsObserver:
        observer = super()._create_observer()
        state = observer.state
        state.exclusive = self._exclusive
        state.holders = AsyncLockHolders(state.observer)
        return observer

    def can_send(self) -> bool:
        return in_greenlet()

    def find_handled_error(self) -> BaseException | None:
        # Each greenlet has its own exceptions, so ask in the coroutine that awaits the statement.
        return sys.exception() or (await_only(_get_handled_error()) if in_greenlet() else None)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        await_only(self._statement_lock.acquire())
        try:
            yield
        finally:
            self._statement_lock.release()

    def resolve[T](self, awaitable: Awaitable[T]) -> T:
        result: T = await_only(self.soft_limit.apply_to(awaitable))
        return result

    def write(self, statements: Callable[[], object]) -> None:
        self._writes.append(statements)
        self.guard.pending.append(self._run_writes)

    def _run_writes(self) -> None:
        writes, self._writes = self._writes, []
        for statements in writes:
            statements()

    def invoke(self, operation: Callable[[], None]) -> Awaitable[None]:
        call = UnawaitedCall("job.commit() and job.checkpoint() must be awaited in an async job.")

        async def run() -> None:
            self.unawaited.discard(call)
            self._operations += 1
            try:
                await greenlet_spawn(operation)
            finally:
                self._operations -= 1

        self.unawaited.add(call)
        return run()

    def finish(self, *, in_wrapper: bool = False) -> None:
        super().finish(in_wrapper=in_wrapper)
        self._run_writes()

    def settle(self, *, implicit: bool) -> None:
        super().settle(implicit=implicit)
        self._run_writes()

    def raise_pending_timeout(self) -> None:
        super().raise_pending_timeout()
        self.soft_limit.raise_pending()


async def _get_handled_error() -> BaseException | None:
    return sys.exception()
