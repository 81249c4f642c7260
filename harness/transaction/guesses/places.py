"""Read, compare and restore the values that an after-commit callback refers to."""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from operator import is_
from types import ModuleType
from typing import Any, NamedTuple

MISSING = object()
#: A callback that uses one of these drains a buffer, which the handler is expected to change.
DRAINS = frozenset(("clear", "pop", "popleft", "popitem", "remove", "discard"))
#: A callback that uses one of these writes the fields of a Django model back.
SAVES = frozenset(("save", "asave", "bulk_update", "abulk_update", "bulk_create", "abulk_create"))
LIBRARIES = ("celery.", "kombu.", "django.db.backends.", "sqlalchemy.", "harness.", "logging")
SEQUENCES = (list, set, tuple, deque)
SCALARS = frozenset((str, int, float, bool, bytes, type(None), ModuleType))


class Reassignment(NamedTuple):
    """A value that the handler has replaced. `place` is a dictionary, a closure's cell or an object with slots."""

    place: Any
    key: Any
    old: object
    new: object


def is_closeable(value: object) -> bool:
    """Return whether a value may be a client or connection, which the handler closes when it replaces it."""
    return hasattr(type(value), "close")


def needs_restoring(change: Reassignment) -> bool:
    if change.key == "fields_cache":  # `old` is a copy
        return not equal(change.old, change.new)
    return change.new is not MISSING or change.key == "cell_contents"


def are_identical(first: Iterable[object], second: Iterable[object]) -> bool:
    """Return whether both have the very same objects, as far as the shorter one goes."""
    return all(map(is_, first, second, strict=False))


def equal(first: object, second: object) -> bool:
    if first is second:
        return True
    with suppress(Exception):  # the application's `__eq__` can raise anything
        return bool(first == second)
    return False


@contextmanager
def restore(changes: list[Reassignment]) -> Iterator[None]:
    for change in changes:
        write(change.place, change.key, change.old)
    try:
        yield
    finally:
        _redo(changes)


def _redo(changes: Iterable[Reassignment]) -> None:
    """Repeat the handler's changes, except where the callback has assigned a value of its own."""
    for change in changes:
        if read(change.place, change.key) is change.old:
            write(change.place, change.key, change.new)


@contextmanager
def keep_saves_current(changes: Iterable[Reassignment] | None) -> Iterator[None]:
    """Keep library code that saves a Django model from overwriting the job's later writes with the restored values."""
    if changes is None:
        yield
        return
    from django.db.models.signals import pre_save

    by_place: defaultdict[int, list[Reassignment]] = defaultdict(list)
    unsorted = iter(changes)

    def redo(instance: Any, **_: Any) -> None:
        for each in unsorted:
            by_place[id(each.place)].append(each)
        _redo([*by_place[id(vars(instance))], *by_place[id(vars(instance._state))]])

    pre_save.connect(redo)
    try:
        yield
    finally:
        pre_save.disconnect(redo)


def read(place: Any, key: Any) -> object:
    """Return a dictionary's item, or another object's attribute, or else `MISSING`."""
    try:
        return dict.get(place, key, MISSING) if issubclass(type(place), dict) else object.__getattribute__(place, key)
    except AttributeError, ValueError:  # an empty slot or cell
        return MISSING


def write(place: Any, key: Any, value: object) -> None:
    if issubclass(type(place), dict) and value is MISSING:
        dict.pop(place, key, None)
    elif issubclass(type(place), dict):
        dict.__setitem__(place, key, value)
    elif value is MISSING:
        object.__delattr__(place, key)
    else:
        object.__setattr__(place, key, value)
