"""Let an after-commit callback see the state that it would have seen at the handler's own commit.

In a job it runs later, when the loop around `on_commit(lambda: pay.delay(n))` has moved on. Variables, attributes and
dictionary items that were assigned since get their earlier values back during the call. Additions to a collection stay,
because a callback may have been registered once for all of them. Any other change to a collection fails the job.
Context variables and the application's thread-locals are restored too. Changing a global fails the job.

State that the callback itself updates is left alone, since starting from an earlier value would undo the handler's
update. So is the private state of a library's objects, such as a pool or a socket.
"""

import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from itertools import chain, islice, repeat
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, NamedTuple

from harness.transaction.guesses.columns import ValueColumn, restore_all
from harness.transaction.guesses.further import ALLOWANCE, Further
from harness.transaction.guesses.global_state import Globals
from harness.transaction.guesses.places import (
    DRAINS,
    LIBRARIES,
    MISSING,
    SAVES,
    SCALARS,
    SEQUENCES,
    Reassignment,
    are_identical,
    equal,
    is_closeable,
    keep_saves_current,
    needs_restoring,
    read,
    restore,
)
from harness.transaction.guesses.references import (
    ANY_KEY,
    Names,
    find_helpers,
    find_names,
    find_thread_locals,
    is_application_class,
    join_names,
    read_global,
)
from harness.transaction.guesses.thread_locals import CountingKeys, ReplacedLocals, watch_additions
from harness.transaction.lookups import count_lookups, read_uncounted

#: Bounds on the work for each callback: the objects to visit, and the items of a collection to record.
_MAX_OBJECTS = _MAX_ITEMS = 100
#: The number of objects in one collection from which their recording is worth sharing between callbacks.
_MANY = 8
_CALLABLES = (FunctionType, MethodType, partial)
_COLLECTIONS = (list, set, dict, tuple, deque)
_VALUES: type = type({}.values())
_NO_NAMES = frozenset[str]()
#: What is known of a callback before any of its code has been read.
_CALL: Names = frozendict(LOAD_ATTR=frozenset(["__call__"]))

#: The name of an object, for messages, and the object.
_Reference = tuple[str, Any]


class _Differences(NamedTuple):
    """The changes since a recording: the restorable values, and the names of the others."""

    changes: list[Reassignment]
    fields: list[str]
    collections: list[str]


class _Sample(NamedTuple):
    """The first items of a collection, and the references to those that the search follows."""

    name: str
    items: list[Any]
    callables: list[_Reference]
    holders: list[_Reference]


class _Samples:
    """The latest sample of each large collection. Callbacks over one collection share it while it is unchanged."""

    def __init__(self) -> None:
        self._latest: dict[int, _Sample] = {}

    def take(self, name: str, collection: Any) -> _Sample:
        """Return a sample of a list, set, tuple or deque."""
        latest = self._latest.get(id(collection))
        is_alike = latest is not None and (latest.name, len(latest.items)) == (name, min(len(collection), _MAX_ITEMS))
        if latest is not None and is_alike and are_identical(latest.items, collection):
            return latest
        items = list(islice(collection, _MAX_ITEMS))
        return self._keep(collection, _Sample(name, items, *_sort_references(zip(repeat(name), items))))

    def share_pairs(self, mapping: Any, pairs: list[Any]) -> list[Any]:
        """Return the first items of a dictionary, or an earlier list of the same keys and values."""
        latest = self._latest.get(id(mapping))
        is_alike = latest is not None and (latest.name, len(latest.items)) == ("", len(pairs))
        if latest is not None and is_alike and are_identical(chain(*latest.items), chain(*pairs)):
            return latest.items
        return self._keep(mapping, _Sample("", pairs, [], [])).items

    def _keep(self, collection: Any, sample: _Sample) -> _Sample:
        if len(self._latest) >= _MAX_OBJECTS:
            self._latest.clear()
        if len(sample.items) >= _MANY:
            self._latest[id(collection)] = sample
        return sample


class _Recording:
    """The state of some of the objects that a callback leads to.

    Attributes:
        names: The names that the callback and its helpers use.
        collections: The name, length and first items of each collection.
        long: The collections that have more items than those.
        fields: The name, place, key and value of each field that the callback reads, and might save if restored.
    """

    __slots__ = ("collections", "fields", "has_models", "long", "names", "samples", "values")

    def __init__(self, names: Names, samples: _Samples) -> None:
        self.samples = samples
        self.names = names
        self.values: list[tuple[Any, dict[Any, object]]] = []
        self.collections: list[tuple[str, Any, int, list[Any]]] = []
        self.fields: list[tuple[str, Any, str, object]] = []
        self.long: list[Any] = []
        self.has_models = False

    def record_next(self, pending: deque[_Reference], visited: dict[int, object]) -> int:
        """Record the first of the `pending` objects, and add those that it refers to. Return how many were appended."""
        name, value = pending.popleft()
        if id(value) in visited:
            return 0
        visited[id(value)] = value
        kind = type(value)  # not isinstance(), which would evaluate a lazy proxy
        if kind in _COLLECTIONS and len(value) > _MAX_ITEMS:
            self.long.append(value)
        if kind in SEQUENCES:
            sample = self.samples.take(name, value)
            if not self.names["LOAD_ATTR"] & DRAINS:
                self.collections.append((name, value, len(value), sample.items))
            callables, holders = sample.callables, sample.holders
        else:
            callables, holders = _sort_references(self._record(name, value))
        pending.extendleft(callables)  # functions come first: their code shows which parts of the other objects matter
        pending.extend(holders)
        return len(holders)

    def compare(self) -> _Differences:
        """Find what the handler has changed since."""
        changes = [
            Reassignment(place, key, old, new)
            for place, values in self.values
            for key, old in values.items()
            if (new := read(place, key)) is not old
        ]
        return _Differences(
            list(filter(needs_restoring, changes)),
            [name for name, place, key, old in self.fields if not equal(place.get(key, old), old)],
            [name for name, items, length, sample in self.collections if not _has_only_grown(items, length, sample)],
        )

    def _record(self, name: str, value: Any) -> Iterable[_Reference]:
        """Record the state of one object, and return the objects that it refers to."""
        kind = type(value)
        if kind is FunctionType:
            return self._record_function(value)
        if kind is MethodType:
            return ("self", value.__self__), (name, value.__func__)
        if issubclass(kind, partial):
            return (("an argument", each) for each in (value.func, *value.args, *value.keywords.values()))
        if kind.__module__.startswith(LIBRARIES):
            return ()
        if issubclass(kind, _COLLECTIONS):
            return self._record_collection(name, value)
        return self._record_attributes(name, value)

    def _record_function(self, function: FunctionType) -> Iterator[_Reference]:
        own = self._read_code(function)
        for variable, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            contents = read(cell, "cell_contents")
            if contents is not MISSING and variable not in self.names.get("STORE_DEREF", ()):
                self.values.append((cell, {"cell_contents": contents}))
                yield variable, contents
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        yield from (("a default argument", default) for default in defaults)
        yield from find_helpers(read_global(function.__globals__, name) for name in own.get("LOAD_GLOBAL", ()))

    def _read_code(self, function: FunctionType) -> Names:
        own = find_names(function.__code__)
        self.names = join_names(self.names, own)
        return own

    def _record_collection(self, name: str, value: Any) -> Iterable[_Reference]:
        is_dict = isinstance(value, dict)
        sample = list(islice(dict.items(value) if is_dict else value, _MAX_ITEMS))
        if not self.names["LOAD_ATTR"] & DRAINS:
            is_restorable = is_dict and len(sample) == len(value)
            if is_restorable:
                assigned = self.names.get("STORE_SUBSCR", ())
                kept = {key: item for key, item in sample if key not in assigned and ANY_KEY not in assigned}
                self.values.append((value, kept))
            pairs = [(key, MISSING) for key, _ in sample] if is_restorable else sample
            if is_dict:
                pairs = self.samples.share_pairs(value, pairs)
            self.collections.append((name, value, len(value), pairs))
        if is_dict:  # a callback that names some of the keys is taken to read only those
            named = [item for key, item in sample if type(key) is str and key in self.names.get("LOAD_CONST", ())]
            sample = named or [item for _, item in sample]
        return () if SCALARS.issuperset(map(type, sample)) else zip(repeat(name), sample)

    def read_methods(self, kind: type) -> dict[str, Any]:
        """Read the code of the methods that the callback may call, and return the class's members by the names used."""
        members = dict[str, Any]()
        while new := self.names["LOAD_ATTR"].difference(members):
            members |= {key: next((vars(base)[key] for base in kind.__mro__ if key in vars(base)), None) for key in new}
            for _, method in find_helpers(members[key] for key in new - SAVES):
                self._read_code(method)
        return members

    def _record_attributes(self, name: str, value: Any) -> Iterator[_Reference]:
        members = self.read_methods(kind := type(value))
        used = self.names["LOAD_ATTR"] - self.names.get("STORE_ATTR", _NO_NAMES)
        if not is_application_class(kind):
            used = frozenset(key for key in used if not key.startswith("_"))
        attributes: Any = read(value, "__dict__")
        attributes = attributes if type(attributes) is dict else {}
        if "_state" in attributes and hasattr(kind, "_meta"):
            attributes = self._record_model(name, attributes, used)
        else:
            self.values.append((attributes, {key: attributes[key] for key in used & attributes.keys()}))
        slots = {key: read(value, key) for key in used if type(members[key]) is MemberDescriptorType}
        self.values.append((value, slots))
        yield from ((f"{name}.{key}", inner) for key, inner in (attributes | slots).items() if key in used)

    def _record_model(self, name: str, attributes: dict[str, Any], used: frozenset[str]) -> dict[str, Any]:
        """Record all fields of a Django model, which a template or serializer may read. Add its related objects."""
        state = attributes["_state"]
        if state.adding:  # the callback is waiting for its primary key
            return {}
        if self.names["LOAD_ATTR"] & SAVES:
            self.fields += ((f"{name}.{key}", attributes, key, attributes[key]) for key in used & attributes.keys())
            return {}
        self.has_models = True
        assigned = self.names.get("STORE_ATTR", ())
        fields = {key: value for key, value in attributes.items() if key not in assigned}
        self.values += [(attributes, fields), (vars(state), {"fields_cache": dict(state.fields_cache)})]
        return {**attributes, **state.fields_cache}


class _Contents:
    """The current contents of some objects. Comparing them is far cheaper than recording them again."""

    def __init__(self, objects: Iterable[Any], slots: list[tuple[Any, str]]) -> None:
        #: The objects whose class can change.
        self._objects: list[Any] = []
        #: The collections, and the views of dictionaries, that are compared in full.
        self._short: list[Collection[Any]] = []
        #: Those of which only the first items are.
        self._long: list[Collection[Any]] = []
        self._owners: list[Any] = []
        self._slots = slots
        for each in objects:
            self._add(each)
        # A dictionary's values are as many as its keys.
        self._sized = [each for each in (*self._short, *self._long) if type(each) is not _VALUES]
        self._lengths = list(map(len, self._sized))
        self._held = list(self._list_held())

    def is_unchanged(self) -> bool:
        """Return whether each object still holds the very same objects."""
        return list(map(len, self._sized)) == self._lengths and are_identical(self._list_held(), self._held)

    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind not in _COLLECTIONS:
            self._objects.append(value)
        if issubclass(kind, _COLLECTIONS):
            parts: list[Any] = [dict.keys(value), dict.values(value)] if issubclass(kind, dict) else [value]
            is_short = kind in _COLLECTIONS and len(value) <= _MAX_ITEMS  # a subclass may yield more than its length
            (self._short if is_short else self._long).extend(parts)
        elif type(attributes := read(value, "__dict__")) is dict:
            self._owners.append(value)
            self._short += [attributes, attributes.values()]

    def _list_held(self) -> Iterator[object]:
        return chain(
            map(type, self._objects),
            map(object.__getattribute__, self._owners, repeat("__dict__")),
            chain.from_iterable(self._short),
            chain.from_iterable(map(islice, self._long, repeat(_MAX_ITEMS))),
            (read(place, name) for place, name in self._slots),
        )


class _Rest:
    """The end of a search, from the first of many objects on. Callbacks over one collection have it in common."""

    def __init__(self, recording: _Recording, pending: deque[_Reference], visited: dict[int, object]) -> None:
        self.recording = recording
        self._start = list(pending)
        self._skipped = set(visited)
        self._room = _MAX_OBJECTS - len(visited)
        self.seen: set[int] = set()
        #: How many of the pending objects the search has reached. More than there were, if it went on to theirs.
        self._steps = 0
        while pending and len(visited) < _MAX_OBJECTS:
            self.seen.add(id(pending[0][1]))
            self._steps += 1
            recording.record_next(pending, visited)
        #: The objects that the search has found by itself, but not reached.
        self.left = [value for _, value in islice(pending, max(len(self._start) - self._steps, 0), None)]
        self._is_cut_short = self._steps <= len(self._start) and len(visited) == _MAX_OBJECTS
        if self._is_cut_short:
            del self._start[self._steps :]
        objects = [value for key, value in visited.items() if key not in self._skipped]
        self._skipped &= self.seen
        self.functions = [each for each in objects if type(each) is FunctionType]
        self._contents = None
        if not any(issubclass(type(each), _CALLABLES) for each in objects):
            read = (each for each in objects if not type(each).__module__.startswith(LIBRARIES))
            slots = [
                (place, key) for place, keys in recording.values for key in keys if not issubclass(type(place), dict)
            ]
            self._contents = _Contents(chain.from_iterable(map(_add_model_state, read)), slots)

    def is_same(self, pending: deque[_Reference], visited: dict[int, object]) -> bool:
        """Return whether a search that continued from here would record the same."""
        if self._contents is None or self._room != _MAX_OBJECTS - len(visited):
            return False
        if len(pending) < len(self._start) or (len(pending) > len(self._start) and not self._is_cut_short):
            return False
        if self.seen.intersection(visited) != self._skipped or not self._starts_with(pending):
            return False
        return self._contents.is_unchanged()

    def _starts_with(self, pending: deque[_Reference]) -> bool:
        if are_identical(self._start, pending):  # as they are if they come from a shared sample
            return True
        pairs = zip(self._start, pending, strict=False)
        return all(value is other and name == other_name for (name, value), (other_name, other) in pairs)


class Recorded:
    """The recordings of a transaction's earlier snapshots. The next snapshot reuses those that are unchanged."""

    def __init__(self) -> None:
        #: The latest `_Rest` for each set of names.
        self.rests: dict[Names, _Rest] = {}
        self.samples = _Samples()
        #: How many more objects the callbacks may record beyond their own, and the latest such recording.
        self.allowance = ALLOWANCE
        self.further: Further | None = None
        self.replaced = ReplacedLocals()
        #: The dictionaries of the thread-locals whose lookups are counted, by their ID.
        self.counted: dict[int, dict[str, Any]] = {}
        self._globals = _NO_GLOBALS

    def stop_counting(self) -> None:
        """Give the thread-locals their original keys, if no callback is going to run."""
        while self.counted:
            count_lookups(self.counted.popitem()[1], set())

    def share_globals(self, found: Globals) -> Globals:
        """Return `found`, or the previous snapshot's equal."""
        if not found.is_same(self._globals):
            self._globals = found
        return self._globals


#: The differences that were found at one moment. The snapshots that are settled together share it.
Compared = dict[_Recording, _Differences]
_NO_GLOBALS = Globals()


class Snapshot:
    """The state that a callback refers to. Take it with `take`, and call `settle` before any callback runs."""

    def __init__(self, callback: Callable[..., object], where: str = "") -> None:
        self.callback = callback
        self.where = where
        self._recordings: Sequence[_Recording] = ()
        self._columns: Sequence[ValueColumn] = ()
        #: What it shares with the other snapshots of its transaction, once it is taken.
        self.recorded: Recorded | None = None
        self._changes: Sequence[list[Reassignment]] = ()
        #: This thread's attributes of each `threading.local`, and a copy of them.
        self._thread_locals: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._counting_keys: CountingKeys = {}
        #: The attributes of those that the callback and its helpers may assign.
        self._assigned: frozenset[str] = _NO_NAMES
        self._globals = _NO_GLOBALS
        self._has_models = False
        self._context = copy_context()

    def take(self, context: Context | None = None, recorded: Recorded | None = None) -> None:
        """Record the state now, when a plain task would run the callback. Those of one commit share a `context`."""
        self.recorded = recorded = recorded or Recorded()
        self._recordings, functions = self._record_references(recorded)
        self._globals = recorded.share_globals(Globals(functions))
        self._context = copy_context() if context is None else context
        self._has_models = any(each.has_models for each in self._recordings)
        self._has_models |= any(each.is_model for each in self._columns)
        self._record_thread_locals(self._recordings[-1].names)
        for place, _ in self._thread_locals:
            recorded.counted[id(place)] = place

    def _record_references(self, recorded: Recorded) -> tuple[list[_Recording], list[FunctionType]]:
        """Record the objects that the callback leads to. Also return the functions among them."""
        own = _Recording(_CALL, recorded.samples)
        pending: deque[_Reference] = deque([("the callback", self.callback)])
        visited: dict[int, object] = {}
        first_of_many = None
        while pending and len(visited) < _MAX_OBJECTS and pending[0] is not first_of_many:
            appended = own.record_next(pending, visited)
            if appended >= _MANY and first_of_many is None:
                first_of_many = pending[-appended]
        functions = [each for each in visited.values() if type(each) is FunctionType]
        left = [value for _, value in pending] if recorded.allowance > 0 else []
        if not pending or len(visited) == _MAX_OBJECTS:
            self._record_further(recorded, [own], left, visited.keys())
            return [own], functions
        rest = recorded.rests.get(own.names)
        if rest is None or not rest.is_same(pending, visited):
            rest = recorded.rests[own.names] = _Rest(_Recording(own.names, own.samples), pending, visited)
        self._record_further(recorded, [own, rest.recording], left + rest.left, visited.keys() | rest.seen)
        return [own, rest.recording], functions + rest.functions

    def _record_further(
        self, recorded: Recorded, recordings: list[_Recording], left: list[Any], seen: Collection[int]
    ) -> None:
        """Record the objects that the `recordings` had no room for, as far as the transaction's allowance goes."""
        long = [collection for each in recordings for collection in each.long]
        if recorded.allowance <= 0 or not (left or long):
            return
        further = Further(_Recording(recordings[-1].names, recorded.samples), recorded.allowance, recorded.further)
        further.record(left, long, seen, skipped_items=_MAX_ITEMS)
        recorded.allowance = further.allowance
        recorded.further = further
        self._columns = further.columns

    def _record_thread_locals(self, names: Names) -> None:
        """Record the application's thread-locals. Globals are left alone, because other threads use them too."""
        if not find_thread_locals() or "__dict__" in names["LOAD_ATTR"] or "vars" in names.get("LOAD_GLOBAL", ()):
            return
        reader = _Recording(names, _Samples())
        for local in find_thread_locals():
            if type(local) is not threading.local:
                reader.read_methods(type(local))
            with suppress(Exception):  # a subclass runs its `__init__` on first use in each thread
                self._thread_locals.append((vars(local), read_uncounted(vars(local))))
                self._counting_keys |= watch_additions(vars(local))
        kinds = ["STORE_ATTR"]
        if reader.names.get("LOAD_GLOBAL", _NO_NAMES) & {"setattr", "delattr"}:
            kinds.append("LOAD_CONST")
        self._assigned = frozenset(name for kind in kinds for name in reader.names.get(kind, ()))

    def settle(self, compared: Compared | None = None, *, is_final: bool = True) -> str | None:
        """Find what the handler has changed since. Return the name of something that cannot be restored, if any.

        Unless this call `is_final`, another follows before the callback runs.
        """
        compared = {} if compared is None else compared
        own = _compare_all(self._recordings, compared)
        changes = [each.changes for each in own]
        for column in self._columns if is_final else ():  # which fail no job
            column.compare()
        for place, values in self._thread_locals:
            count_lookups(place, set())
            keys = (place.keys() | values.keys()) - self._assigned
            found = (Reassignment(place, key, read(values, key), read(place, key)) for key in keys)
            changes.append([each for each in found if each.new is not each.old and not is_closeable(each.old)])
        self._changes = tuple(filter(None, changes))
        return next(chain(*(each.fields for each in own), *(each.collections for each in own)), None)

    def find_changed_global(self, *, by_anyone: bool) -> str | None:
        """Return the name of a global that the callback reads, and that the handler has changed since `take`."""
        for each in self._globals.read:
            has_changed = not (equal(each.place.get(each.key, each.value), each.value) or is_closeable(each.value))
            is_stale = has_changed and not self._globals.is_assigned_by_callback(each)
            if is_stale and (by_anyone or self._globals.is_changed_by_handler(each)):
                return each.name
        return None

    def __call__(self, *args: Any) -> object:
        # Keep the values that an earlier callback has assigned.
        changes = [change for part in self._changes for change in part if read(change.place, change.key) is change.new]
        further = [column.changes for column in self._columns if column.changes and column.changes.places]
        if not (changes or further) or self.recorded is None:
            return self._context.run(self.callback, *args)
        local_ids = {id(place) for place, _ in self._thread_locals}
        local_changes = [each for each in changes if id(each.place) in local_ids] if local_ids else []
        if local_changes:
            changes = [each for each in changes if id(each.place) not in local_ids]
        with (
            restore(changes),
            restore_all(further) as restored,
            keep_saves_current(chain(changes, *(each.split() for each in restored)) if self._has_models else None),
            self.recorded.replaced.restore(local_changes, self._counting_keys),
        ):
            return self._context.run(self.callback, *args)


def _sort_references(references: Iterable[_Reference]) -> tuple[list[_Reference], list[_Reference]]:
    """Return the references to functions, and those to objects that are recorded for their data."""
    callables = []
    holders = []
    for found in references:
        kind = type(found[1])
        if kind in SCALARS:
            continue
        if kind in _CALLABLES:
            callables.append(found)
        elif not issubclass(kind, type):
            holders.append(found)
    return callables, holders


def _compare_all(recordings: Sequence[_Recording], compared: Compared) -> list[_Differences]:
    """Compare a callback's own recording, and then the one that it may share, unless that is `compared` already."""
    for shared in recordings[1:]:
        if shared not in compared:
            compared[shared] = shared.compare()
    return [compared.get(each) or each.compare() for each in recordings]


def _add_model_state(value: Any) -> list[Any]:
    """Return an object, and those in which Django keeps the state of a model."""
    attributes = read(value, "__dict__")
    if type(attributes) is not dict or "_state" not in attributes or not hasattr(type(value), "_meta"):
        return [value]
    return [value, attributes["_state"], attributes["_state"].fields_cache]


def _has_only_grown(collection: Any, length: int, sample: list[Any]) -> bool:
    """Compare a collection with its sample. A dictionary's values are `MISSING` if they can be restored."""
    if len(collection) < length:
        return False
    if isinstance(collection, dict):
        return all(key in collection and (old is MISSING or equal(collection[key], old)) for key, old in sample)
    if isinstance(collection, set):
        return collection.issuperset(sample)
    return are_identical(collection, sample) or all(map(equal, collection, sample, strict=False))
