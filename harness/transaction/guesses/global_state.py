"""Notice a global that an after-commit callback reads, and that the handler has assigned since it would have run.

Unlike a closure, a global cannot get its earlier value back for the call, because other code may update it meanwhile.
"""

import asyncio
import dis
import inspect
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from operator import is_
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from harness.failures.frames import is_application_file
from harness.transaction.guesses.references import (
    ANY_KEY,
    find_helpers,
    find_names,
    is_application_class,
    is_application_module,
    read_global,
)

#: Bounds the work for each callback.
_MAX_FUNCTIONS = 50
_IMPLICIT_METHODS = ("__init__", "__call__", "__enter__", "__exit__")


class Code(NamedTuple):
    """The code of a function or frame, and its globals."""

    code: CodeType
    module: dict[str, Any]


class Global(NamedTuple):
    """A global, or an attribute or item of one, and its value. `stores` are the instructions that can assign it."""

    name: str
    place: Mapping[str, Any]
    key: str
    value: object
    stores: tuple[str, ...]


class Globals:
    """The globals that a callback's `functions` read, as they are now. Create it while the handler is on the stack."""

    def __init__(self, functions: Iterable[FunctionType] = ()) -> None:
        self._callback = _follow(Code(each.__code__, each.__globals__) for each in functions)
        # None stands for a value that is created on first use.
        self.read = [found for each in self._callback for found in _find_globals(each) if found.value is not None]
        self._handler = _read_stack() if self.read else ([], [])
        self._was_alone = bool(self.read) and _is_alone()

    def is_same(self, other: Globals) -> bool:
        """Return whether both have recorded the very same code and values."""
        if [each.name for each in self.read] != [each.name for each in other.read]:
            return False
        ours, theirs = self._list_objects(), other._list_objects()
        return len(ours) == len(theirs) and all(map(is_, ours, theirs, strict=False))

    def _list_objects(self) -> list[object]:
        read = ((each.place, each.value) for each in self.read)
        return [*chain(*self._callback, *read), self._was_alone, *chain(*self._handler)]

    def is_assigned_by_callback(self, found: Global) -> bool:
        """Return whether the callback may update a global, such as a counter, and so needs its latest value."""
        return _assigns(self._callback, found)

    def is_changed_by_handler(self, found: Global) -> bool:
        """Return whether it was the handler that changed a global.

        If another thread or coroutine may have changed it, that is assumed unless the handler's code assigns it.
        """
        handler = (each for each in map(Code, *self._handler, strict=False) if each.code.co_name != "<module>")
        return (self._was_alone and _is_alone()) or _assigns(_follow(handler), found)


def _is_alone() -> bool:
    """Return whether nothing runs beside the handler but the harness's own threads."""
    with suppress(RuntimeError):
        return not asyncio.get_running_loop()
    others = (thread for thread in threading.enumerate() if thread is not threading.current_thread())
    return all(thread.name.startswith("harness-") for thread in others)


def _read_stack() -> tuple[list[CodeType], list[dict[str, Any]]]:
    """Return the code and the globals of each frame. Two lists take far less memory than one of pairs."""
    greenlet = sys.modules.get("greenlet")
    parent = greenlet and greenlet.getcurrent().parent  # holds the coroutine that awaits an AsyncSession
    tops = filter(None, (sys._getframe(), getattr(parent, "gr_frame", None)))
    codes, modules = [], []
    for frame in tops:
        while frame is not None:
            codes.append(frame.f_code)
            modules.append(frame.f_globals)
            frame = frame.f_back
    return codes, modules


def _follow(start: Iterable[Code]) -> list[Code]:
    """Return the application's code among `start`, and what that can call through its globals."""
    found = [each for each in start if is_application_file(each.code.co_filename)]
    seen = {id(each.code) for each in found}
    for caller in found:
        for _, function in find_helpers(map(_unwrap, _find_callees(caller))):
            if id(function.__code__) not in seen and len(found) < _MAX_FUNCTIONS:
                seen.add(id(function.__code__))
                found.append(Code(function.__code__, function.__globals__))
    return found


def _find_callees(caller: Code) -> Iterator[Any]:
    for name, store, key in _find_reads(caller.code):
        yield (value := read_global(caller.module, name))
        kind: Any = value if issubclass(type(value), type) else type(value)
        if is_application_module(value):
            yield read_global(vars(value), key)
        elif kind is not FunctionType and is_application_class(kind):
            members = (key, *_IMPLICIT_METHODS) if store == "STORE_ATTR" else _IMPLICIT_METHODS
            yield from (vars(base).get(member) for base in kind.__mro__ for member in members)


def _unwrap(value: Any) -> Any:
    return inspect.unwrap(value) if type(value) in (FunctionType, classmethod, staticmethod) else value


def _find_globals(reader: Code) -> Iterator[Global]:
    for name, store, key in _find_reads(reader.code):
        value = read_global(reader.module, name)
        yield Global(name, reader.module, name, value, ("STORE_GLOBAL", "STORE_ATTR"))
        if store == "STORE_SUBSCR" and type(value) is dict:
            yield Global(f"{name}[{key!r}]", value, key, value.get(key), (store,))
        elif store == "STORE_ATTR":
            place = _get_attributes(value)
            inner = read_global(vars(value), key) if is_application_module(value) else place.get(key)
            yield Global(f"{name}.{key}", place, key, inner, (store, "STORE_GLOBAL"))


def _get_attributes(value: Any) -> Mapping[str, Any]:
    kind = type(value)  # not isinstance(), which would evaluate a lazy proxy
    if kind is ModuleType:
        return vars(value) if is_application_module(value) else {}
    is_own = kind is SimpleNamespace or is_application_class(value if kind is type else kind)
    return getattr(value, "__dict__", {}) if is_own and not issubclass(kind, threading.local) else {}


def _assigns(functions: list[Code], found: Global) -> bool:
    names = (find_names(each.code).get(store, ()) for each in functions for store in found.stores)
    return any(found.key in assigned or ANY_KEY in assigned for assigned in names)


@lru_cache(maxsize=1024)
def _find_reads(code: CodeType) -> frozenset[tuple[str, str, str]]:
    """Return each `name`, `name.key` and `name["key"]` of a global, with the instruction that would assign the key."""
    steps = [each for each in dis.get_instructions(code) if each.opname not in ("EXTENDED_ARG", "PUSH_NULL")]
    reads: set[tuple[str, str, str]] = set()
    for step, second, third in zip(steps, steps[1:], [*steps[2:], steps[-1]], strict=False):
        if isinstance(step.argval, CodeType):
            reads |= _find_reads(step.argval)
        elif step.opname != "LOAD_GLOBAL":
            continue
        elif second.opname == "LOAD_ATTR":
            reads.add((step.argval, "STORE_ATTR", second.argval))
        elif second.opname == "LOAD_CONST" and type(second.argval) is str and _is_subscript(third):
            reads.add((step.argval, "STORE_SUBSCR", second.argval))
        else:
            reads.add((step.argval, "", ""))
    return frozenset(reads)


def _is_subscript(step: dis.Instruction) -> bool:
    return (step.opname, step.argrepr) == ("BINARY_OP", "[]")
