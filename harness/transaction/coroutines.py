"""Run a handler's coroutine on its thread's event loop, under the pool's soft time limit."""

import asyncio
import signal
import sys
import threading
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

from harness.db.event_loop import JobLoop, cancel_tasks

T = TypeVar("T")

#: The signal with which Celery's prefork pool delivers a soft time limit.
_SIGNAL = signal.SIGUSR1


class SoftLimit:
    """Raises the pool's soft time limit at the handler's `await`. Raised inside the loop, it would never get there.

    Args:
        may_interrupt: Returns whether the handler is waiting for work of its own, rather than for the harness.
    """

    def __init__(self, may_interrupt: Callable[[], bool] = lambda: True) -> None:
        self._may_interrupt = may_interrupt
        #: The limit's exception, until it has reached the handler.
        self._error: Exception | None = None
        self._handler: asyncio.Task[Any] | None = None

    def run(self, job: str, start: Callable[[], Awaitable[T]]) -> T:
        """Run what `start` returns on this thread's loop. Raises UsageError inside an event loop."""

        async def wait() -> T:
            return await start()

        loop = JobLoop.get()
        previous = signal.getsignal(_SIGNAL)
        if threading.current_thread() is not threading.main_thread() or not callable(previous):
            return loop.run(job, wait)

        def forward(number: int, frame: types.FrameType | None) -> None:
            try:
                previous(number, frame)
            except Exception as error:
                if asyncio.current_task(loop.loop) is not None:
                    raise  # blocking code is running
                self._error = error
                loop.loop.call_soon_threadsafe(self._interrupt)

        signal.signal(_SIGNAL, forward)
        try:
            return loop.run(job, wait)
        finally:
            signal.signal(_SIGNAL, previous)

    def _interrupt(self) -> None:
        if self._error is not None and self._handler is not None and self._may_interrupt():
            self._handler.cancel()

    def raise_pending(self) -> None:
        """Raise a limit that has expired while the handler could not be interrupted."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    async def apply_to(self, handler: Awaitable[T]) -> T:
        """Await `handler`, which the limit may interrupt."""
        self._handler = asyncio.current_task()
        if self._error is not None:
            asyncio.get_running_loop().call_soon(self._interrupt)
        try:
            result: T = await _Intercepted(handler, self._replace)
            return result
        except _Cancellation as error:
            raise error.limit.with_traceback(error.__traceback__) from None
        finally:
            self._handler = None

    def _replace(self, error: BaseException) -> BaseException:
        """Turn the cancellation for the limit into an exception that is the limit's too."""
        if not isinstance(error, asyncio.CancelledError) or self._error is None or self._handler is None:
            return error
        self._handler.uncancel()
        expired, self._error = self._error, None
        kind = type(expired)
        both: _Cancellation = type(kind.__name__, (kind, _Cancellation), {"__module__": kind.__module__})(*expired.args)
        both.limit = expired
        return both


class _Cancellation(asyncio.CancelledError):
    """Mixed into the limit's exception. Drivers and task groups clean up only after a `CancelledError`."""

    limit: Exception


class _Intercepted(Generator[Any, Any, Any]):
    """Passes each exception through `replace` on its way to the innermost `await` of a coroutine."""

    def __init__(self, awaitable: Awaitable[Any], replace: Callable[[BaseException], BaseException]) -> None:
        self._awaitable = awaitable
        self._steps = awaitable.__await__()
        self._replace = replace

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._awaitable, name)  # such as `cr_frame` and `cr_await`, from which stacks are read

    def send(self, value: Any) -> Any:
        return self._steps.send(value)

    def throw(self, kind: Any, error: Any = None, traceback: Any = None) -> Any:
        return self._steps.throw(self._replace(error or kind))


async def await_with_its_tasks(job: str, handler: Awaitable[T]) -> T:
    """Await a handler, then cancel the tasks that it has left. Their blocks must roll back before the job commits."""
    if JobLoop.find_running() is None:  # the application's own loop may have other tasks
        return await handler
    earlier = asyncio.all_tasks()
    try:
        return await handler
    finally:
        if not isinstance(sys.exception(), GeneratorExit) and (leftovers := asyncio.all_tasks() - earlier):
            await cancel_tasks(job, leftovers)


def run_handler(job: str, handler: Awaitable[T]) -> T:
    """Run a coroutine that shares no transaction with the harness. Raises UsageError inside an event loop."""
    limit = SoftLimit()
    return limit.run(job, lambda: limit.apply_to(handler))
