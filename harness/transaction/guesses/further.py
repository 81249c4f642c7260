"""Record the data that a callback leads to beyond its first objects, so that a large batch is restored too.

Objects of one class are copied and compared together, which is far cheaper for each. What cannot be restored this way,
such as a list that was reordered, is left as it is and fails no job.
"""

from bisect import bisect
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import accumulate, chain, compress, islice, repeat
from operator import attrgetter, is_, is_not, itemgetter, not_
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, NamedTuple, Protocol

from harness.transaction.guesses.places import (
    DRAINS,
    LIBRARIES,
    MISSING,
    SAVES,
    SCALARS,
    Reassignment,
    are_identical,
    read,
    write,
)
from harness.transaction.guesses.references import ANY_KEY, Names, is_application_class

#: The objects that all the callbacks of a transaction may record here.
ALLOWANCE = 20_000
#: The number of plain values in a collection that take about as long as one object.
_VALUES_PER_OBJECT = 20
_SEQUENCES = (list, set, tuple, deque)


class Reader(Protocol):
    """Knows the names that a callback uses."""

    names: Names

    def read_methods(self, kind: type) -> dict[str, Any]: ...


class Reassignments(NamedTuple):
    """Many changes in columns, which Python can apply without a call for each. See `Reassignment`."""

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
        assign: Any = dict.__setitem__ if self.places and isinstance(self.places[0], dict) else write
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


class RecordedGroup:
    """The values of some dictionaries, or of some objects with slots. Those under the `skipped` keys stay current."""

    __slots__ = ("changes", "copies", "is_model", "places", "skipped")

    def __init__(self, places: list[Any], copies: list[dict[Any, Any]], skipped: Collection[Any]) -> None:
        self.places = places
        self.copies = copies
        self.skipped = skipped
        self.is_model = False
        #: What the handler has changed since, once `compare` has been called.
        self.changes: Reassignments | None = None

    def is_same(self, other: RecordedGroup) -> bool:
        """Return whether both have the very same places and values."""
        if len(self.places) != len(other.places) or self.skipped != other.skipped:
            return False
        return are_identical(self.places, other.places) and _hold_the_same(self.copies, other.copies)

    def is_unchanged(self) -> bool:
        """Return whether the places are dictionaries, and still have the recorded values."""
        return isinstance(self.places[0], dict) and _hold_the_same(self.places, self.copies)

    def compare(self) -> None:
        """Find the changes, unless another callback that shares the group has."""
        if self.changes is not None:
            return
        self.changes = Reassignments([], [], [], [])
        if self.is_unchanged():
            return
        places = list(chain.from_iterable(map(repeat, self.places, map(len, self.copies), strict=True)))
        keys = list(chain.from_iterable(self.copies))
        found = Reassignments(places, keys, list(_list_values(self.copies)), list(_read_all(places, keys)))
        found = found.select(map(is_not, found.old, found.new, strict=True))
        found = found.select(map(is_not, found.new, repeat(MISSING), strict=False))
        self.changes = found.select(map(not_, map(self.skipped.__contains__, found.keys)))


class Further:
    """One callback's search. It reuses what is unchanged since the `previous` callback's."""

    def __init__(self, reader: Reader, allowance: int, previous: Further | None) -> None:
        self._reader = reader
        self._names = reader.names
        self._earlier = previous.groups if previous else []
        self._previous = previous
        #: The objects from which the search began, if its groups hold every reference that it has followed.
        self._start: list[Any] | None = None
        self.allowance = allowance
        self.groups: list[RecordedGroup] = []

    def record(self, objects: list[Any], long: list[Any], seen: Collection[int], *, skipped_items: int) -> None:
        """Record `objects`, the later items of the `long` collections, and what they lead to but is not `seen`."""
        tails = (self._record_tail(collection, skipped_items) for collection in long)
        level: Iterable[Any] = list(chain(objects, *tails))
        self._start = list(level)
        previous, self._previous = self._previous, None
        if previous is not None and not self.groups and self._repeats(previous):
            self.groups = previous.groups
            self.allowance -= sum(len(group.places) for group in self.groups)
            return
        visited = dict.fromkeys(seen)
        while self.allowance > 0 and (by_class := self._sort(level, visited)):
            level = chain.from_iterable([self._record_class(kind, found) for kind, found in by_class.items()])

    def _repeats(self, previous: Further) -> bool:
        """Return whether the search would record the same as an earlier one."""
        if previous._start is None or self._start is None or previous._names != self._names:
            return False
        has_same_start = len(self._start) == len(previous._start) and are_identical(self._start, previous._start)
        return has_same_start and bool(previous.groups) and all(group.is_unchanged() for group in previous.groups)

    def _sort(self, level: Iterable[Any], visited: dict[int, Any]) -> dict[type, list[Any]]:
        """Return the new objects that may have state, by class."""
        objects = list(level)
        kinds = dict.fromkeys(map(type, objects))
        with_state = [kind for kind in kinds if kind not in SCALARS and _has_state(kind)]
        if len(with_state) < len(kinds):
            objects = list(compress(objects, map(set(with_state).__contains__, map(type, objects))))
        new = dict(zip(map(id, objects), objects, strict=True))
        for key in new.keys() & visited.keys():
            del new[key]
        visited |= new
        found = list(islice(new.values(), max(self.allowance, 0)))
        self.allowance -= len(found)
        if len(with_state) == 1 and found:
            return {with_state[0]: found}
        by_class: defaultdict[type, list[Any]] = defaultdict(list)
        for value in found:
            by_class[type(value)].append(value)
        return by_class

    def _record_tail(self, collection: Any, skipped: int) -> list[Any]:
        is_dict = isinstance(collection, dict)
        items = list(islice(collection.items() if is_dict else collection, skipped, skipped + max(self.allowance, 0)))
        if is_dict:
            self._record_items([collection], [values := dict(items)])
            items = list(values.values())
        if not SCALARS.issuperset(map(type, items)):
            return items
        self.allowance -= len(items) if is_dict else len(items) // _VALUES_PER_OBJECT
        return []

    def _record_class(self, kind: type, objects: list[Any]) -> Iterable[Any]:
        """Record objects of one class, and return what they refer to."""
        if issubclass(kind, dict):
            small = objects[: bisect(list(accumulate(map(len, objects))), ALLOWANCE * _VALUES_PER_OBJECT)]
            self._record_items(small, copies := list(map(dict.copy, small)))
            self.allowance -= max(sum(map(len, small)) // _VALUES_PER_OBJECT - len(small), 0)
            return _without_scalars(map(dict.values, copies))
        if kind in _SEQUENCES or issubclass(kind, tuple):
            self._start = None
            items = list(islice(chain.from_iterable(objects), max(self.allowance, 0) * _VALUES_PER_OBJECT))
            self.allowance -= max(len(items) // _VALUES_PER_OBJECT - len(objects), 0)
            return _without_scalars([items])
        members = self._reader.read_methods(kind)
        names = self._reader.names
        used = names["LOAD_ATTR"].difference(names.get("STORE_ATTR", ()))
        if not is_application_class(kind):
            used = frozenset(key for key in used if not key.startswith("_"))
        slots = [key for key in used if type(members[key]) is MemberDescriptorType]
        copies = [{key: read(each, key) for key in slots} for each in objects] if slots else []
        self._add(RecordedGroup(objects, copies, ()))
        in_slots = _without_scalars(map(dict.values, copies))
        if type(read(objects[0], "__dict__")) is not dict:
            return in_slots
        return chain(in_slots, self._record_attributes(kind, objects, used))

    def _record_items(self, places: list[Any], copies: list[dict[Any, Any]]) -> None:
        assigned = self._reader.names.get("STORE_SUBSCR", frozenset())
        if ANY_KEY not in assigned and not self._reader.names["LOAD_ATTR"] & DRAINS:
            self._add(RecordedGroup(places, copies, assigned))
        else:
            self._start = None

    def _record_attributes(self, kind: type, objects: list[Any], used: frozenset[str]) -> Iterable[Any]:
        places = list(map(object.__getattribute__, objects, repeat("__dict__")))
        if hasattr(kind, "_meta") and all(map(dict.__contains__, places, repeat("_state"))):
            saved = [place for place in places if not place["_state"].adding]  # the others wait for their primary keys
            if len(saved) < len(places):
                self._start = None
            return self._record_models(saved, used)
        copies = list(map(dict.copy, places))
        keys = set[str]().union(*copies)
        if keys & used:
            self._add(RecordedGroup(places, copies, keys - used))
        return _follow(copies, keys & used)

    def _record_models(self, places: list[dict[str, Any]], used: frozenset[str]) -> Iterable[Any]:
        """Record all fields of Django models, and their related objects, unless the callback saves them."""
        if self._reader.names["LOAD_ATTR"] & SAVES:
            return ()
        copies = list(map(dict.copy, places))
        self._add(RecordedGroup(places, copies, self._reader.names.get("STORE_ATTR", ())), is_model=True)
        caches = list(filter(None, map(attrgetter("fields_cache"), map(itemgetter("_state"), places))))
        related = list(map(dict.copy, caches))
        self._add(RecordedGroup(caches, related, ()))
        return chain.from_iterable(_follow(each, used.intersection(chain(*each))) for each in (copies, related))

    def _add(self, group: RecordedGroup, *, is_model: bool = False) -> None:
        if not group.copies:
            return
        group.is_model = is_model
        earlier = self._earlier[len(self.groups) :]
        self.groups.append(earlier[0] if earlier and earlier[0].is_same(group) else group)


@lru_cache(maxsize=1024)
def _has_state(kind: type) -> bool:
    """Return whether the objects of a class are data that can change, or that lead to such."""
    is_mutable = kind.__dictoffset__ or hasattr(kind, "__slots__") or issubclass(kind, (dict, *_SEQUENCES))
    is_code = issubclass(kind, (type, FunctionType, MethodType)) or kind.__module__.startswith(LIBRARIES)
    return bool(is_mutable and not is_code)


def _follow(copies: list[dict[str, Any]], keys: Iterable[str]) -> list[Any]:
    return _without_scalars(map(dict.get, copies, repeat(key)) for key in keys)


def _without_scalars(parts: Iterable[Iterable[Any]]) -> list[Any]:
    values = list(chain.from_iterable(parts))
    return [] if SCALARS.issuperset(map(type, values)) else values


def _hold_the_same(first: list[Any], second: list[Any]) -> bool:
    """Return whether two lists of dictionaries have the very same values, in the same order."""
    has_same_lengths = list(map(len, first)) == list(map(len, second))
    return has_same_lengths and are_identical(_list_values(first), _list_values(second))


def _list_values(dictionaries: list[Any]) -> Iterator[Any]:
    return chain.from_iterable(map(dict.values, dictionaries))


def _read_all(places: list[Any], keys: list[Any]) -> Iterator[Any]:
    """Yield the current values in places that are either all dictionaries, or all objects with slots."""
    if places and isinstance(places[0], dict):
        return map(dict.get, places, keys, repeat(MISSING), strict=False)
    return map(read, places, keys, strict=True)
