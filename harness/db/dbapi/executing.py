"""Read from a stack which connections it is waiting for. Nothing is recorded while statements run."""

import asyncio
import gc
import traceback
from collections.abc import Iterable, Iterator
from itertools import islice
from types import FrameType, FunctionType, ModuleType
from typing import Any

import psycopg2.extensions

from harness.db.dbapi.drivers import TxStatus, get_status

#: The references between a variable and its connection, as in `self.store.connection.commit()`.
_MAX_DEPTH = 4
#: The values examined at each depth, and the size of the largest container that is opened.
_MAX_VALUES = 2000
_MAX_ITEMS = 100


def list_frames(top: FrameType | None) -> list[FrameType]:
    """Return a stack, innermost first."""
    return [frame for frame, _ in traceback.walk_stack(top)] if top else []


def find_awaited(frames: list[FrameType]) -> list[Any]:
    """Return the connection for which a driver's own wait function is running among `frames`, if there is one.

    That covers psycopg 3, asyncpg, and psycopg2 with a wait callback. A COPY that is still being fed is left out: it
    cannot commit, and the server does not act on a cancel request while it waits for data.
    """
    callback = psycopg2.extensions.get_wait_callback()
    callback_code = getattr(getattr(callback, "func", callback), "__code__", None)
    for frame in frames:
        module = str(frame.f_globals.get("__name__"))
        if frame.f_code is callback_code:
            return _select_busy(frame.f_locals.values())
        if module in ("psycopg.connection", "psycopg.connection_async") and frame.f_code.co_name == "wait":
            return [] if any(map(_is_feeding_copy, frames)) else [frame.f_locals.get("self")]
        if module in ("asyncpg.connection", "asyncpg.prepared_stmt", "asyncpg.cursor") and "self" in frame.f_locals:
            owner = frame.f_locals["self"]
            return [getattr(owner, "_connection", owner)]
    return []


def find_executing(top: FrameType | None) -> list[Any]:
    """Return the connections on which a thread, or the event loop that it runs, is executing a statement."""
    frames = list_frames(top)
    awaited = [connection for stack in (frames, *_list_coroutines(frames)) for connection in find_awaited(stack)]
    return awaited or (_find_nearest(top) if top else [])


def _is_feeding_copy(frame: FrameType) -> bool:
    return frame.f_code.co_name == "write" and str(frame.f_globals.get("__name__")).startswith("psycopg._copy")


def _list_coroutines(frames: list[FrameType]) -> Iterator[list[FrameType]]:
    """Yield the stack of each asyncio task of the event loop that `frames` are running."""
    runners = [frame for frame in frames if str(frame.f_globals.get("__name__")).startswith("asyncio.")]
    values = [value for frame in runners for value in frame.f_locals.values()]
    loops = {value for value in values if issubclass(type(value), asyncio.AbstractEventLoop)}
    loops |= {value.get_loop() for value in values if issubclass(type(value), asyncio.Task)}
    for task in (task for loop in loops for task in asyncio.all_tasks(loop)):
        stack: list[FrameType] = []
        awaited: Any = task.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            stack.insert(0, frame)
            awaited = awaited.cr_await
        yield stack


def _find_nearest(frame: FrameType) -> list[Any]:
    """Return the busy connections nearest to a frame's variables. psycopg2 waits in C, so its caller is innermost."""
    names = frame.f_code.co_names
    level = [*frame.f_locals.values(), *map(frame.f_globals.get, names)]
    seen: dict[int, Any] = {}
    for _ in range(_MAX_DEPTH):
        if busy := _select_busy(level):
            return busy
        seen |= {id(value): value for value in level}
        parts = (part for value in level for part in _list_parts(value, names) if id(part) not in seen)
        level = [*islice(parts, _MAX_VALUES)]
    return _select_busy(level)


def _list_parts(value: Any, names: tuple[str, ...]) -> list[Any]:
    """Return the attributes or items of a value, without running any of its code."""
    if issubclass(type(value), (type, ModuleType)):
        return [*map(vars(value).get, names)]
    if type(value) is FunctionType:  # it may return a global connection
        return [*map(value.__globals__.get, value.__code__.co_names), *(value.__closure__ or ())]
    return gc.get_referents(value) if _is_small(value) else []


def _is_small(value: Any) -> bool:
    container = next((kind for kind in (dict, list, tuple, set) if issubclass(type(value), kind)), None)
    return container is None or container.__len__(value) <= _MAX_ITEMS


def _select_busy(values: Iterable[Any]) -> list[Any]:
    """Return the busy connections of psycopg2 among these connections, cursors and other values."""
    found = {}
    for value in values:
        if issubclass(type(value), psycopg2.extensions.cursor):  # `isinstance` would evaluate lazy proxies
            value = psycopg2.extensions.cursor.connection.__get__(value)  # type: ignore[attr-defined]
        if issubclass(type(value), psycopg2.extensions.connection) and get_status(value) == TxStatus.BUSY:
            found[id(value)] = value
    return [*found.values()]
