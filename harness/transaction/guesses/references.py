"""Find the names, helpers and thread-locals that a function of the application refers to."""

import dis
import sys
import threading
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any

from harness.failures.frames import is_application_file

#: Stands for a dictionary key that is not a constant string.
ANY_KEY = "\0"
#: Instructions that count as another one.
_ALIKE = {"DELETE_ATTR": "STORE_ATTR"}

#: The names that some code uses, by the instruction that uses them.
type Names = frozendict[str, frozenset[str]]


def is_application_class(kind: type) -> bool:
    """Return whether one of the application's modules defines a class."""
    return is_application_file(getattr(sys.modules.get(kind.__module__), "__file__", None))


def read_global(module: dict[str, Any], name: str) -> Any:
    """Return a global, or None if it has no value. A `lazy` import is carried out, as the code's own read would do."""
    if type(value := module.get(name)) is not LazyImportType:
        return value
    try:
        module[name] = value.resolve()
    except Exception:  # the code gets this error itself, if it ever uses the name
        return None
    return module[name]


def find_helpers(candidates: Iterable[Any]) -> Iterator[tuple[str, FunctionType]]:
    """Yield the functions and property getters that belong to the application."""
    for candidate in candidates:
        function = candidate.fget if type(candidate) is property else candidate
        if type(function) is FunctionType and is_application_file(function.__code__.co_filename):
            yield function.__name__, function


@lru_cache(maxsize=1024)
def find_names(code: CodeType) -> Names:
    """Return the names in a function and those nested in it."""
    names = frozendict(STORE_SUBSCR=frozenset(_find_assigned_keys(code)))
    for instruction in dis.get_instructions(code):
        kind = _ALIKE.get(instruction.opname, instruction.opname)
        value = instruction.argval
        is_name = kind in ("LOAD_ATTR", "STORE_ATTR", "LOAD_GLOBAL", "STORE_GLOBAL", "STORE_DEREF")
        is_name |= kind == "LOAD_CONST" and type(value) is str
        if isinstance(value, CodeType):
            names = join_names(names, find_names(value))
        elif is_name:
            names |= {kind: names.get(kind, frozenset()) | {value}}
    return names


@lru_cache(maxsize=1024)
def join_names(first: Names, second: Names) -> Names:
    """Return the names in either. Callbacks with the same code share the result."""
    return first | {kind: first.get(kind, frozenset()) | more for kind, more in second.items()}


def _find_assigned_keys(code: CodeType) -> Iterator[str]:
    """Yield the key of each `items[key] = value` and `items[key] += value` in a function."""
    updated = ANY_KEY
    for before, instruction in pairwise(dis.get_instructions(code)):
        key = before.argval if before.opname == "LOAD_CONST" and type(before.argval) is str else ANY_KEY
        if (instruction.opname, instruction.arg) == ("COPY", 2) and before.opname != "COPY":
            updated = key
        elif instruction.opname == "STORE_SUBSCR":
            yield updated if before.opname == "SWAP" else key


def find_thread_locals() -> tuple[threading.local, ...]:
    """Return the `threading.local` objects that the application's modules have as globals."""
    return _scan_modules(len(sys.modules))


@lru_cache(maxsize=1)
def _scan_modules(count: int) -> tuple[threading.local, ...]:
    """Scan all modules. `count` only makes the cached result expire after an import."""
    modules = (each for each in list(sys.modules.values()) if is_application_module(each))
    found = (value for module in modules for value in list(vars(module).values()) if _is_thread_local(type(value)))
    return tuple({id(value): value for value in found}.values())


def _is_thread_local(kind: type) -> bool:
    return kind is threading.local or (issubclass(kind, threading.local) and is_application_class(kind))


def is_application_module(value: object) -> bool:
    """Return whether `value` is a module of the application."""
    return type(value) is ModuleType and is_application_file(vars(value).get("__file__"))
