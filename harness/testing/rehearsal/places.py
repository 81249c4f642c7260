"""Find the application's lines that have led to a statement or commit."""

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from functools import cache, partial
from types import FrameType
from typing import Any

from harness.failures.frames import is_application_file
from harness.testing.patching import wrap
from harness.testing.rehearsal.steps import SourceLine

#: Coroutine methods that do their work in another thread or asyncio task, whose stack lacks their caller.
_HANDOVERS = (
    ("asgiref.sync", "SyncToAsync", "__call__"),
    ("sqlalchemy.ext.asyncio.session", "_AsyncSessionContextManager", "__aexit__"),
)
#: The lines that have awaited one of those.
_AWAITING: ContextVar[tuple[SourceLine, ...]] = ContextVar("harness_rehearsal_awaiting", default=())
#: Every statement asks this for each of its callers. The answer is final once the worker has imported its jobs.
_is_application_file = cache(is_application_file)


def find_lines(package: str) -> tuple[SourceLine, ...]:
    """Return the application's callers, innermost first. Its top-level `package` may be installed like a library."""
    lines: list[SourceLine] = []
    awaiting = _AWAITING.get()
    for frame in _walk():
        # The coroutine lies between this call and a caller of `async_to_sync`.
        if awaiting and frame.f_globals.get("__name__") == "asgiref.sync":
            lines += awaiting
            awaiting = ()
        elif _is_application_file(frame.f_code.co_filename, package):
            lines.append(SourceLine(frame.f_code.co_filename, frame.f_lineno))
    return (*lines, *awaiting)


def find_definition(function: Callable[..., Any], package: str) -> tuple[SourceLine, ...]:
    """Return the line that defines a function, if that is the application's."""
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if code is None or not is_application_file(code.co_filename, package):
        return ()
    return (SourceLine(code.co_filename, code.co_firstlineno),)


def follow_handovers(get_package: Callable[[], str]) -> None:
    """Let `find_lines` see through the `await` of Django's async ORM and of SQLAlchemy's `begin()`."""
    for module, owner, method in _HANDOVERS:
        if module in sys.modules:
            wrap(getattr(sys.modules[module], owner), method, partial(_hand_over, get_package))


async def _hand_over(
    get_package: Callable[[], str], call: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any
) -> Any:
    with _AWAITING.set(find_lines(get_package())):
        return await call(*args, **kwargs)


def _walk() -> Iterator[FrameType]:
    """Yield the callers, including those outside the greenlet in which SQLAlchemy runs an awaited statement."""
    frame = inspect.currentframe()
    greenlet = sys.modules["greenlet"].getcurrent() if "greenlet" in sys.modules else None
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and greenlet is not None and (greenlet := greenlet.parent) is not None:
            frame = greenlet.gr_frame
