"""Record the data that a callback leads to beyond its first objects, so that a large batch is restored too.

Objects of one class are recorded together, which is far cheaper for each. What cannot be restored this way, such as a
list that was reordered, is left as it is and fails no job.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import accumulate, chain, compress, groupby, islice, repeat
from operator import attrgetter, itemgetter, not_
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, Protocol

from harness.transaction.guesses.columns import ValueColumn
from harness.transaction.guesses.places import DRAINS, LIBRARIES, SAVES, SCALARS, SEQUENCES, are_identical, read
from harness.transaction.guesses.references import ANY_KEY, Names, is_application_class

#: The objects that all the callbacks of a transaction may record here.
ALLOWANCE = 20_000
#: The number of plain values in a collection that take about as long as one object.
_VALUES_PER_OBJECT = 20


class Reader(Protocol):
    """Knows the names that a callback uses."""

    names: Names

    def read_methods(self, kind: type) -> dict[str, Any]: ...


class Further:
    """One callback's search. It reuses what is unchanged since the `previous` callback's."""

    def __init__(self, reader: Reader, allowance: int, previous: Further | None) -> None:
        self._reader = reader
        self._names = reader.names
        self._earlier = previous.columns if previous else []
        self._previous = previous
        #: The objects from which the search began, if its columns hold every reference that it has followed.
        self._start: list[Any] | None = None
        #: The recorded dictionaries with the sum of their lengths, which shows an addition.
        self._sizes: list[tuple[list[Any], int]] = []
        self._spent = 0
        self.allowance = allowance
        self.columns: list[ValueColumn] = []

    def record(self, objects: list[Any], long: list[Any], seen: Collection[int], *, skipped_items: int) -> None:
        """Record `objects`, the later items of the `long` collections, and what they lead to but is not `seen`."""
        level = list(chain(objects, *(self._record_tail(collection, skipped_items) for collection in long)))
        self._start = level
        previous, self._previous = self._previous, None
        if previous is not None and not self.columns and self._repeats(previous):
            self.columns, self._sizes, self._spent = previous.columns, previous._sizes, previous._spent
            self.allowance -= self._spent
            return
        visited, allowance = set(seen), self.allowance
        while self.allowance > 0 and (by_class := self._sort(level, visited)):
            level = list(chain.from_iterable([self._record_class(kind, found) for kind, found in by_class.items()]))
        self._spent = allowance - self.allowance

    def _repeats(self, previous: Further) -> bool:
        """Return whether the search would record the same as an earlier one."""
        if previous._start is None or self._start is None or previous._names != self._names or not previous.columns:
            return False
        if len(self._start) != len(previous._start) or not are_identical(self._start, previous._start):
            return False
        is_unchanged = all(column.is_unchanged() for column in previous.columns)
        return is_unchanged and all(sum(map(len, places)) == size for places, size in previous._sizes)

    def _sort(self, objects: list[Any], visited: set[int]) -> dict[type, list[Any]]:
        """Return the new objects that may have state, by class."""
        kinds = set(map(type, objects))
        with_state = {kind for kind in kinds if kind not in SCALARS and _has_state(kind)}
        if len(with_state) < len(kinds):
            objects = list(compress(objects, map(with_state.__contains__, map(type, objects))))
        ids = list(map(id, objects))
        if not visited.isdisjoint(ids):
            is_new = list(map(not_, map(visited.__contains__, ids)))
            objects, ids = list(compress(objects, is_new)), list(compress(ids, is_new))
        known = len(visited)
        visited.update(ids)
        if len(visited) - known < len(ids):  # some occur twice
            objects = list(dict(zip(ids, objects, strict=True)).values())
        found = objects[: max(self.allowance, 0)]
        self.allowance -= len(found)
        if len(with_state) == 1 and found:
            return {with_state.pop(): found}
        by_class: defaultdict[type, list[Any]] = defaultdict(list)
        for kind, run in groupby(found, type):  # the objects of a class mostly follow one another
            by_class[kind] += run
        return by_class

    def _record_tail(self, collection: Any, skipped: int) -> list[Any]:
        is_dict = isinstance(collection, dict)
        items = list(islice(collection.items() if is_dict else collection, skipped, skipped + max(self.allowance, 0)))
        if is_dict:
            keys = list(map(itemgetter(0), items))
            items = list(map(itemgetter(1), items))
            if (assigned := self._find_assigned_keys()) is not None:
                self._add_entries([collection] * len(keys), keys, assigned)
        if not SCALARS.issuperset(map(type, items)):
            return items
        self.allowance -= len(items) if is_dict else len(items) // _VALUES_PER_OBJECT
        return []

    def _record_class(self, kind: type, objects: list[Any]) -> Iterable[Any]:
        """Record objects of one class, and return what they refer to."""
        if issubclass(kind, dict):
            return self._record_dictionaries(objects)
        if kind in SEQUENCES or issubclass(kind, tuple):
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
        in_slots = _without_scalars([self._add(ValueColumn(objects, [key] * len(objects))) for key in slots])
        if type(read(objects[0], "__dict__")) is not dict:
            return in_slots
        return chain(in_slots, self._record_attributes(kind, objects, used))

    def _record_dictionaries(self, places: list[Any]) -> list[Any]:
        limit = ALLOWANCE * _VALUES_PER_OBJECT
        if (size := sum(map(len, places))) > limit:
            places = places[: bisect(list(accumulate(map(len, places))), limit)]
            size = sum(map(len, places))
        self.allowance -= max(size // _VALUES_PER_OBJECT - len(places), 0)
        if (assigned := self._find_assigned_keys()) is None or assigned:
            self._start = None
        if assigned is not None:
            self._add_dictionaries(places, assigned)
        values = chain.from_iterable(map(dict.values, places))
        return [] if SCALARS.issuperset(map(type, values)) else list(chain.from_iterable(map(dict.values, places)))

    def _find_assigned_keys(self) -> frozenset[str] | None:
        """Return the keys that the callback assigns, or None if it may change any entry of a dictionary."""
        assigned = self._reader.names.get("STORE_SUBSCR", frozenset())
        return None if ANY_KEY in assigned or self._reader.names["LOAD_ATTR"] & DRAINS else assigned

    def _record_attributes(self, kind: type, objects: list[Any], used: frozenset[str]) -> Iterable[Any]:
        places = list(map(object.__getattribute__, objects, repeat("__dict__")))
        if hasattr(kind, "_meta") and all(map(dict.__contains__, places, repeat("_state"))):
            saved = [place for place in places if not place["_state"].adding]  # the others wait for their primary keys
            if len(saved) < len(places):
                self._start = None
            return self._record_models(saved, used)
        self._sizes.append((places, sum(map(len, places))))
        keys = used.intersection(chain.from_iterable(places))
        return _without_scalars([self._add(ValueColumn(places, [key] * len(places))) for key in sorted(keys)])

    def _record_models(self, places: list[dict[str, Any]], used: frozenset[str]) -> Iterable[Any]:
        """Record all fields of Django models, and their related objects, unless the callback saves them."""
        if self._reader.names["LOAD_ATTR"] & SAVES:
            return ()
        self._add_dictionaries(places, self._reader.names.get("STORE_ATTR", frozenset()), is_model=True)
        caches = list(filter(None, map(attrgetter("fields_cache"), map(itemgetter("_state"), places))))
        self._add_dictionaries(caches, frozenset())
        return chain.from_iterable(_follow(each, used.intersection(chain(*each))) for each in (places, caches))

    def _add_dictionaries(self, places: list[Any], skipped: frozenset[str], *, is_model: bool = False) -> None:
        """Record the entries of dictionaries. Those under the `skipped` keys stay current."""
        self._sizes.append((places, size := sum(map(len, places))))
        keys = dict.fromkeys(chain.from_iterable(map(dict.keys, places)))
        if len(keys) <= len(places) and len(keys) * len(places) <= 2 * size:  # rows, which have most keys in common
            for key in keys:
                if key not in skipped:
                    self._add(ValueColumn(places, [key] * len(places), is_model=is_model))
        else:
            owners = list(chain.from_iterable(map(repeat, places, map(len, places), strict=True)))
            self._add_entries(owners, list(chain.from_iterable(map(dict.keys, places))), skipped, is_model=is_model)

    def _add_entries(
        self, places: list[Any], keys: list[Any], skipped: frozenset[str], *, is_model: bool = False
    ) -> None:
        if skipped:
            is_kept = list(map(not_, map(skipped.__contains__, keys)))
            places, keys = list(compress(places, is_kept)), list(compress(keys, is_kept))
        if places:
            self._add(ValueColumn(places, keys, is_model=is_model))

    def _add(self, column: ValueColumn) -> list[Any]:
        """Keep a column, or the previous callback's equal, which is then compared only once. Return its values."""
        earlier = self._earlier[len(self.columns) : len(self.columns) + 1]
        self.columns.append(earlier[0] if earlier and earlier[0].is_same(column) else column)
        return column.values


@lru_cache(maxsize=1024)
def _has_state(kind: type) -> bool:
    """Return whether the objects of a class are data that can change, or that lead to such."""
    is_mutable = kind.__dictoffset__ or hasattr(kind, "__slots__") or issubclass(kind, (dict, *SEQUENCES))
    is_code = issubclass(kind, (type, FunctionType, MethodType)) or kind.__module__.startswith(LIBRARIES)
    return bool(is_mutable and not is_code)


def _follow(copies: list[dict[str, Any]], keys: Iterable[str]) -> list[Any]:
    return _without_scalars(map(dict.get, copies, repeat(key)) for key in keys)


def _without_scalars(parts: Iterable[Iterable[Any]]) -> list[Any]:
    values = list(chain.from_iterable(parts))
    return [] if SCALARS.issuperset(map(type, values)) else values
