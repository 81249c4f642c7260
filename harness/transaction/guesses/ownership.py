"""Tell the application's code from its libraries, and a job's asyncio tasks from those of its clients.

asyncio does not record whom a task works for.
"""

import asyncio
import gc
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextvars import Context
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from sqlalchemy.orm import InstanceState, Session

from harness.failures.frames import is_application_file
lazy from harness.transaction.guesses.restarts import is_restarted

#: These packages create tasks on behalf of their callers.
_INTERMEDIARIES = frozenset(("asyncio", "ddtrace", "newrelic", "opentelemetry", "sentry_sdk", "wrapt"))
#: The longest chain of references from a module to a shared client, or from a coroutine to a session.
_SEARCH_DEPTH = 6
#: The search does not follow these, which lead to every running task or to every library.
_NOT_SEARCHED = (ModuleType, FunctionType, FrameType, asyncio.AbstractEventLoop, asyncio.Future)


def get_package(namespace: Mapping[str, Any]) -> str:
    """Return the top-level package of the module with these globals."""
    return str(namespace.get("__name__")).partition(".")[0]


def is_application(namespace: Mapping[str, Any]) -> bool:
    """Return whether the module with these globals belongs to the application."""
    file = namespace.get("__file__")
    return isinstance(file, str) and is_application_file(file)


def find_creator(caller: FrameType) -> FrameType:
    """Return the frame that asked for a task, given the caller of the loop's `create_task`."""
    while caller.f_back is not None and get_package(caller.f_globals) in _INTERMEDIARIES:
        caller = caller.f_back
    return caller


def serves_client(
    task: asyncio.Task[Any], frame: FrameType | None, creator: Mapping[str, Any], starters: Sequence[CodeType]
) -> bool:
    """Return whether a library has started `task` for itself, or a shared object keeps it and would not restart it.

    Args:
        frame: The frame of the task's coroutine.
        creator: The globals of the module that started the task.
        starters: The function that did so, and its nearest callers.
    """
    if frame is None:
        return not is_application(creator)
    if not is_application(creator) and not is_application(frame.f_globals):
        return True
    owner = frame.f_locals.get("self")
    attribute = _find_attribute(owner, task)
    return attribute is not None and not is_restarted(owner, attribute, starters) and _is_shared(owner)


def _find_attribute(owner: object, task: asyncio.Task[Any]) -> str | None:
    for name, value in getattr(owner, "__dict__", {}).items():
        if any(item is task for item in (value if type(value) is list else [value])):
            return str(name)
    return None


def _is_shared(client: object) -> bool:
    """Return whether the application's global variables lead to `client`, so that a later job can use it."""
    namespaces = [vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType]
    roots = [namespace for namespace in namespaces if is_application(namespace)]
    return any(value is client for value in _follow_references(roots, _NOT_SEARCHED))


def holds_orm_object(coroutine: object) -> bool:
    """Return whether a coroutine's variables lead to a session or a model, which it can change without any event."""
    values = _follow_references([coroutine], (*_NOT_SEARCHED, type, Context), opens_closures=True)
    return any(issubclass(type(value), (Session, InstanceState)) for value in values)


def _follow_references(level: list[Any], dead_ends: tuple[type, ...], *, opens_closures: bool = False) -> Iterator[Any]:
    """Yield what the objects in `level` refer to, nearest first."""
    seen: set[int] = set()
    for _ in range(_SEARCH_DEPTH):
        tracked = filter(gc.is_tracked, gc.get_referents(*level))  # the rest is plain data, which leads to no instance
        found = {id(value): value for value in tracked if id(value) not in seen}
        yield from found.values()
        seen.update(found)
        level = [value for value in found.values() if not issubclass(type(value), dead_ends)]
        if opens_closures:
            for function in (value for value in found.values() if type(value) is FunctionType):
                level += [*(function.__closure__ or ()), function.__defaults__, function.__kwdefaults__]
