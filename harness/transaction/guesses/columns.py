"""Read, compare and restore one value each of many objects, without a Python call for any of them."""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import compress, repeat
from operator import is_, is_not
from typing import Any, NamedTuple

from harness.transaction.guesses.places import MISSING, Reassignment, are_identical, read, write


class Reassignments(NamedTuple):
    """Many changes in columns. See `Reassignment`."""

    places: list[Any]
    keys: list[Any]
    old: list[Any]
    new: list[Any]

    def select(self, flags: Iterable[object]) -> Reassignments:
        """Return the changes whose flag is true."""
        flags = list(flags)
        return self if all(flags) else Reassignments._make(list(compress(column, flags)) for column in self)

    def holding(self, values: list[Any]) -> Reassignments:
        """Return the changes whose place has its entry of `values` now."""
        return self.select(map(is_, _read_all(self.places, self.keys), values, strict=True))

    def write(self, values: list[Any]) -> None:
        assign: Any = object.__setattr__
        if self.places and isinstance(self.places[0], dict):
            assign = dict.__setitem__
        elif not all(_flag_present(values)):
            assign = write
        deque(map(assign, self.places, self.keys, values, strict=True), maxlen=0)

    def split(self) -> Iterator[Reassignment]:
        yield from map(Reassignment, *self, strict=True)


@contextmanager
def restore_all(batches: Iterable[Reassignments]) -> Iterator[list[Reassignments]]:
    """Like `restore`, for changes in columns. Values that an earlier callback has assigned are kept."""
    restored = [each.holding(each.new) for each in batches]
    for each in restored:
        each.write(each.old)
    try:
        yield restored
    finally:
        for each in restored:
            untouched = each.holding(each.old)
            untouched.write(untouched.new)


class ValueColumn:
    """The values under `keys` in `places`, which are either all dictionaries or all objects with slots."""

    __slots__ = ("changes", "is_model", "keys", "places", "values")

    def __init__(self, places: list[Any], keys: list[Any], *, is_model: bool = False) -> None:
        self.places = places
        self.keys = keys
        self.values = _read_all(places, keys)
        self.is_model = is_model
        #: What the handler has changed since, once `compare` has been called.
        self.changes: Reassignments | None = None

    def is_same(self, other: ValueColumn) -> bool:
        """Return whether both have the very same places, keys and values."""
        if len(self.places) != len(other.places) or not are_identical(self.values, other.values):
            return False
        return are_identical(self.places, other.places) and are_identical(self.keys, other.keys)

    def is_unchanged(self) -> bool:
        return are_identical(_read_all(self.places, self.keys), self.values)

    def compare(self) -> None:
        """Find the changes, unless another callback that shares the column has."""
        if self.changes is not None:
            return
        found = Reassignments(self.places, self.keys, self.values, _read_all(self.places, self.keys))
        if are_identical(found.old, found.new):
            self.changes = Reassignments([], [], [], [])
            return
        found = found.select(map(is_not, found.old, found.new, strict=True))
        if isinstance(self.places[0], dict):  # additions stay
            found = found.select(_flag_present(found.old))
        self.changes = found.select(_flag_present(found.new))


def _flag_present(values: list[Any]) -> Iterator[bool]:
    return map(is_not, values, repeat(MISSING), strict=False)


def _read_all(places: list[Any], keys: list[Any]) -> list[Any]:
    if places and isinstance(places[0], dict):
        return list(map(dict.get, places, keys, repeat(MISSING), strict=False))
    try:
        return list(map(object.__getattribute__, places, keys, strict=True))
    except AttributeError:  # an empty slot
        return list(map(read, places, keys, strict=True))
