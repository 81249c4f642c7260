"""Let an after-commit callback see the variables that it would have seen at the handler's own commit.

In a job it runs later, when the loop around `on_commit(lambda: pay.delay(n))` has moved on. A variable that was
assigned since gets its earlier value back during the call. An object that was overwritten in place cannot, so that
fails the job.
"""

import dis
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

#: Bounds on the work for each callback: references to follow, and items of a collection to compare.
_MAX_DEPTH, _MAX_ITEMS = 4, 100
#: A callback that uses one of these drains a buffer, which the handler is expected to change.
_DRAINS = frozenset(("clear", "pop", "popleft", "popitem", "remove", "discard"))
_LIBRARIES = ("celery.", "kombu.", "django.db.backends.", "sqlalchemy.", "harness.", "logging")
_EMPTY = object()


class _Usage(NamedTuple):
    """The attributes that a function reads and does not assign, and the variables of its closure that it assigns."""

    attributes: frozenset[str] = frozenset()
    assigned: frozenset[str] = frozenset()


class Snapshot:
    """The state that a callback refers to. Take it with `take`, and call `settle` before any callback runs."""

    def __init__(self, callback: Callable[..., object], where: str = "") -> None:
        self.callback, self.where = callback, where
        self._cells: dict[int, tuple[CellType, object]] = {}
        self._changed: list[tuple[CellType, object]] = []
        #: Names, and functions that return whether that object is intact.
        self._checks: list[tuple[str, Callable[[], bool]]] = []
        self._assigned: set[int] = set()
        self._visited: set[int] = set()

    def take(self) -> None:
        """Record the state now, when a plain task would run the callback."""
        self._visit("the callback", self.callback, _Usage(), _MAX_DEPTH)

    def settle(self) -> str | None:
        """Find what the handler has changed since. Return the name of an object that it has overwritten, if any."""
        cells = (cell for key, cell in self._cells.items() if key not in self._assigned)
        self._changed = [(cell, value) for cell, value in cells if _read(cell) is not value]
        return next((name for name, is_intact in self._checks if not is_intact()), None)

    def __call__(self, *args: Any) -> object:
        current = [(cell, _read(cell)) for cell, _ in self._changed]
        _assign(self._changed)
        try:
            return self.callback(*args)
        finally:
            _assign(current)

    def _visit(self, name: str, value: Any, usage: _Usage, depth: int) -> None:
        kind = type(value)  # not isinstance(), which would evaluate a lazy proxy
        if depth == 0 or id(value) in self._visited or kind in (str, int, bytes, ModuleType) or issubclass(kind, type):
            return
        self._visited.add(id(value))
        for inner in self._find_references(name, value, usage):
            self._visit(*inner, depth - 1)

    def _find_references(self, name: str, value: Any, usage: _Usage) -> Iterator[tuple[str, object, _Usage]]:
        kind = type(value)
        if kind is FunctionType:
            usage = _find_usage(value)
            for variable, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                if variable in usage.assigned:
                    self._assigned.add(id(cell))
                elif (contents := _read(cell)) is not _EMPTY:
                    self._cells[id(cell)] = cell, contents
                    yield variable, contents, usage
            yield from (("a default argument", default, usage) for default in value.__defaults__ or ())
        elif kind is MethodType:
            yield from ((name, value.__func__, usage), ("self", value.__self__, _find_usage(value.__func__)))
        elif issubclass(kind, partial):
            usage = _find_usage(value.func)
            yield from (("an argument", each, usage) for each in (value.func, *value.args, *value.keywords.values()))
        elif kind in (list, set, dict):
            sample = list(islice(value.items() if kind is dict else value, _MAX_ITEMS))
            if not usage.attributes & _DRAINS:
                self._checks.append((name, partial(_has_only_grown, value, len(value), sample)))
            yield from ((name, item, usage) for item in sample[:1] if type(item) is FunctionType)
        elif not kind.__module__.startswith(_LIBRARIES):
            yield from self._watch_attributes(name, value, usage)

    def _watch_attributes(self, name: str, value: Any, usage: _Usage) -> Iterator[tuple[str, object, _Usage]]:
        try:
            attributes = object.__getattribute__(value, "__dict__")
        except AttributeError:
            return
        used = set(usage.attributes)
        if "pk" in used and "_state" in attributes:  # a Django model
            used.add(value._meta.pk.attname)
        for key in used & attributes.keys():
            self._checks.append((f"{name}.{key}", partial(_is_unchanged, attributes, key, attributes[key])))
            yield f"{name}.{key}", attributes[key], usage


def _find_usage(function: Any) -> _Usage:
    function = function.__func__ if type(function) is MethodType else function
    return _read_code(function.__code__) if type(function) is FunctionType else _Usage()


@lru_cache(maxsize=256)
def _read_code(code: CodeType) -> _Usage:
    names: dict[str, set[str]] = {}
    for instruction in dis.get_instructions(code):
        if isinstance(instruction.argval, str):
            names.setdefault(instruction.opname, set()).add(instruction.argval)
    inner = [_read_code(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    read = frozenset(names.get("LOAD_ATTR", ())).union(names.get("LOAD_METHOD", ()), *(u.attributes for u in inner))
    assigned = frozenset(names.get("STORE_DEREF", ())).union(*(usage.assigned for usage in inner))
    return _Usage(read - names.get("STORE_ATTR", set()), assigned)


def _has_only_grown(collection: Any, length: int, sample: list[Any]) -> bool:
    if len(collection) < length:
        return False
    if type(collection) is dict:
        return all(key in collection and _equal(collection[key], value) for key, value in sample)
    return collection.issuperset(sample) if type(collection) is set else all(map(_equal, collection, sample))


def _is_unchanged(attributes: dict[str, Any], key: str, value: object) -> bool:
    return _equal(attributes.get(key, value), value)


def _equal(first: object, second: object) -> bool:
    with suppress(Exception):
        return first is second or bool(first == second)
    return False


def _read(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _EMPTY


def _assign(values: list[tuple[CellType, object]]) -> None:
    for cell, value in values:
        if value is _EMPTY:
            del cell.cell_contents
        else:
            cell.cell_contents = value
