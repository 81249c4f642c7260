"""Let an after-commit callback see the state that it would have seen at the handler's own commit.

In a job it runs later, when the loop around `on_commit(lambda: pay.delay(n))` has moved on. Variables, attributes and
dictionary items that were assigned since get their earlier values back during the call. Additions to a collection stay,
because a callback may have been registered once for all of them. Any other change to a collection fails the job.
Context variables and the application's thread-locals are restored too. Changing a global fails the job.

State that the callback itself updates is left alone, since starting from an earlier value would undo the handler's
update. So is the private state of a library's objects, such as a pool or a socket.
"""

import logging
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import lru_cache, partial
from itertools import islice
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

from harness.core.frames import INSTALLED_PACKAGES
from harness.transaction.guesses.global_state import Globals
from harness.transaction.guesses.references import (
    ANY_KEY,
    find_helpers,
    find_names,
    find_thread_locals,
    is_application_class,
)

#: Bounds on the work for each callback: the objects to visit, and the items of a collection to record.
_MAX_OBJECTS = _MAX_ITEMS = 100
#: A callback that uses one of these drains a buffer, which the handler is expected to change.
_DRAINS = frozenset(("clear", "pop", "popleft", "popitem", "remove", "discard"))
#: A callback that uses one of these writes the fields of a Django model back.
_SAVES = frozenset(("save", "asave", "bulk_update", "abulk_update", "bulk_create", "abulk_create"))
_LIBRARIES = ("celery.", "kombu.", "django.db.backends.", "sqlalchemy.", "harness.", "logging")
_SCALARS = frozenset((str, int, float, bool, bytes, type(None), ModuleType))
_MISSING = object()

#: The name of an object, for messages, and the object.
_Reference = tuple[str, Any]


class _Change(NamedTuple):
    """A value that the handler has replaced. `place` is a dictionary, a closure's cell or an object with slots."""

    place: Any
    key: Any
    old: object
    new: object


class Snapshot:
    """The state that a callback refers to. Take it with `take`, and call `settle` before any callback runs."""

    def __init__(self, callback: Callable[..., object], where: str = "") -> None:
        self.callback = callback
        self.where = where
        self._values: list[tuple[Any, dict[Any, object]]] = []
        #: The name, length and first items of each collection.
        self._collections: list[tuple[str, Any, int, list[Any]]] = []
        #: The name, place, key and value of each field that the callback reads, and might save if it were restored.
        self._fields: list[tuple[str, Any, str, object]] = []
        self._changes: list[_Change] = []
        #: The names that the callback and its helpers use, by the instruction that uses them.
        self._names: dict[str, set[str]] = {}
        #: This thread's attributes of each `threading.local`, and a copy of them.
        self._thread_locals: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._globals = Globals()
        self._installed_globals = Globals()
        #: The installed packages whose code is being read as the application's.
        self._installed: Container[str] = ()
        self._has_models = False
        self._context = copy_context()

    def take(self, context: Context | None = None) -> None:
        """Record the state now, when a plain task would run the callback. Those of one commit share a `context`."""
        self._globals = Globals(self._record_references())
        if INSTALLED_PACKAGES:
            self._record_installed_code()
        self._context = copy_context() if context is None else context
        self._record_thread_locals()

    def _record_installed_code(self) -> None:
        """Add the state that installed helpers use. It fails no job, because the checks also reject correct ones."""
        collections = list(self._collections)
        fields = list(self._fields)
        self._installed = INSTALLED_PACKAGES
        functions = self._record_references()
        with suppress(LookupError, RuntimeError):  # a global may be a proxy that is not bound
            self._installed_globals = Globals(functions, INSTALLED_PACKAGES)
        self._collections = collections
        self._fields = fields

    def _record_references(self) -> list[FunctionType]:
        """Record the objects that the callback leads to, and return the functions among them."""
        # Functions come first, because their code shows which parts of the other objects matter.
        pending: deque[_Reference] = deque([("the callback", self.callback)])
        visited: dict[int, object] = {}
        self._names = {"LOAD_ATTR": {"__call__"}}
        while pending and len(visited) < _MAX_OBJECTS:
            name, value = pending.popleft()
            if id(value) not in visited:
                visited[id(value)] = value
                for found in self._record(name, value):
                    kind = type(found[1])  # not isinstance(), which would evaluate a lazy proxy
                    if kind in (FunctionType, MethodType, partial):
                        pending.appendleft(found)
                    elif kind not in _SCALARS and not issubclass(kind, type):
                        pending.append(found)
        return [each for each in visited.values() if type(each) is FunctionType]

    def settle(self) -> str | None:
        """Find what the handler has changed since. Return the name of something that cannot be restored, if any."""
        self._changes = []
        for place, values in self._values:
            changes = (_Change(place, key, old, _read(place, key)) for key, old in values.items())
            self._changes += filter(_needs_restoring, changes)
        for place, values in self._thread_locals:
            assigned = self._find_assigned_names() | self._installed_globals.find_installed_assignments()
            keys = (place.keys() | values.keys()) - assigned
            changes = (_Change(place, key, _read(values, key), _read(place, key)) for key in keys)
            self._changes += (
                change for change in changes if change.new is not change.old and not _is_closeable(change.old)
            )
        changed = [name for name, place, key, old in self._fields if not _equal(place.get(key, old), old)]
        changed += (name for name, *sample in self._collections if not _has_only_grown(*sample))
        return changed[0] if changed else None

    def find_changed_global(self, *, by_anyone: bool) -> str | None:
        """Return the name of a global that the callback reads, and that the handler has changed since `take`."""
        return _find_changed(self._globals, by_anyone=by_anyone)

    def find_changed_installed_global(self, *, by_anyone: bool) -> str | None:
        """Like `find_changed_global`, but include the application's installed code."""
        return _find_changed(self._installed_globals, by_anyone=by_anyone)

    def __call__(self, *args: Any) -> object:
        # Keep the values that an earlier callback has assigned.
        changes = [change for change in self._changes if _read(change.place, change.key) is change.new]
        with _restore(changes), _keep_saves_current(changes if self._has_models else []):
            result = self._context.run(self.callback, *args)
            for change in changes:
                is_thread_local = any(change.place is place for place, _ in self._thread_locals)
                if is_thread_local and _read(change.place, change.key) is not change.old:
                    _warn_of_replaced_thread_local(change.key)
            return result

    def _record_thread_locals(self) -> None:
        """Record the application's thread-locals. Globals are left alone, because other threads use them too."""
        used = self._names["LOAD_ATTR"]
        if "__dict__" in used or "vars" in self._names.get("LOAD_GLOBAL", ()):
            return
        for local in find_thread_locals():
            self._read_methods(type(local))
            with suppress(Exception):  # a subclass runs its `__init__` on first use in each thread
                self._thread_locals.append((vars(local), dict(vars(local))))

    def _find_assigned_names(self) -> set[str]:
        """Return the attributes that the callback and its helpers may assign."""
        kinds = ["STORE_ATTR"]
        if self._names.get("LOAD_GLOBAL", set()) & {"setattr", "delattr"}:
            kinds.append("LOAD_CONST")
        return {name for kind in kinds for name in self._names.get(kind, ())}

    def _record(self, name: str, value: Any) -> Iterator[_Reference]:
        """Record the state of one object, and yield the objects that it refers to."""
        kind = type(value)
        if kind is FunctionType:
            yield from self._record_function(value)
        elif kind is MethodType:
            yield from (("self", value.__self__), (name, value.__func__))
        elif issubclass(kind, partial):
            yield from (("an argument", each) for each in (value.func, *value.args, *value.keywords.values()))
        elif kind.__module__.startswith(_LIBRARIES):
            return
        elif issubclass(kind, (list, set, dict, tuple, deque)):
            yield from self._record_collection(name, value)
        else:
            yield from self._record_attributes(name, value)

    def _record_function(self, function: FunctionType) -> Iterator[_Reference]:
        own = self._read_code(function)
        for variable, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            contents = _read(cell, "cell_contents")
            if contents is not _MISSING and variable not in self._names.get("STORE_DEREF", ()):
                self._values.append((cell, {"cell_contents": contents}))
                yield variable, contents
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        yield from (("a default argument", default) for default in defaults)
        yield from find_helpers(map(function.__globals__.get, own.get("LOAD_GLOBAL", ())), self._installed)

    def _read_code(self, function: FunctionType) -> dict[str, frozenset[str]]:
        own = find_names(function.__code__)
        for instruction, names in own.items():
            self._names.setdefault(instruction, set()).update(names)
        return own

    def _record_collection(self, name: str, value: Any) -> Iterator[_Reference]:
        is_dict = isinstance(value, dict)
        sample = list(islice(dict.items(value) if is_dict else value, _MAX_ITEMS))
        if not self._names["LOAD_ATTR"] & _DRAINS:
            is_restorable = is_dict and len(sample) == len(value)
            if is_restorable:
                assigned = self._names.get("STORE_SUBSCR", ())
                kept = {key: item for key, item in sample if key not in assigned and ANY_KEY not in assigned}
                self._values.append((value, kept))
            pairs = [(key, _MISSING) for key, _ in sample] if is_restorable else sample
            self._collections.append((name, value, len(value), pairs))
        if is_dict:  # a callback that names some of the keys is taken to read only those
            named = [item for key, item in sample if type(key) is str and key in self._names.get("LOAD_CONST", ())]
            sample = named or [item for _, item in sample]
        yield from ((name, item) for item in sample)

    def _read_methods(self, kind: type) -> dict[str, Any]:
        """Read the code of the methods that the callback may call, and return the class's members by the names used."""
        used = self._names["LOAD_ATTR"]
        members = dict[str, Any]()
        while new := used - members.keys():
            members |= {key: next((vars(base)[key] for base in kind.__mro__ if key in vars(base)), None) for key in new}
            for _, method in find_helpers((members[key] for key in new - _SAVES), self._installed):
                self._read_code(method)
        return members

    def _record_attributes(self, name: str, value: Any) -> Iterator[_Reference]:
        members = self._read_methods(kind := type(value))
        used = self._names["LOAD_ATTR"] - self._names.get("STORE_ATTR", set())
        if not is_application_class(kind, self._installed):
            used = {key for key in used if not key.startswith("_")}
        attributes: Any = _read(value, "__dict__")
        attributes = attributes if type(attributes) is dict else {}
        if "_state" in attributes and hasattr(kind, "_meta"):
            attributes = self._record_model(name, attributes, used)
        else:
            self._values.append((attributes, {key: attributes[key] for key in used & attributes.keys()}))
        slots = {key: _read(value, key) for key in used if type(members[key]) is MemberDescriptorType}
        self._values.append((value, slots))
        yield from ((f"{name}.{key}", inner) for key, inner in (attributes | slots).items() if key in used)

    def _record_model(self, name: str, attributes: dict[str, Any], used: set[str]) -> dict[str, Any]:
        """Record all fields of a Django model, which a template or serializer may read. Add its related objects."""
        state = attributes["_state"]
        if state.adding:  # the callback is waiting for its primary key
            return {}
        if self._names["LOAD_ATTR"] & _SAVES:
            self._fields += ((f"{name}.{key}", attributes, key, attributes[key]) for key in used & attributes.keys())
            return {}
        self._has_models = True
        assigned = self._names.get("STORE_ATTR", ())
        fields = {key: value for key, value in attributes.items() if key not in assigned}
        self._values += [(attributes, fields), (vars(state), {"fields_cache": dict(state.fields_cache)})]
        return {**attributes, **state.fields_cache}


@lru_cache
def _warn_of_replaced_thread_local(name: str) -> None:
    logging.getLogger("harness").warning(
        "An after-commit callback saw the thread-local attribute %r as it was at its own commit, and replaced it. The "
        "job's later changes to that attribute are lost. Pass the value to the callback as an argument instead.",
        name,
    )


def _find_changed(recorded: Globals, *, by_anyone: bool) -> str | None:
    for each in recorded.read:
        has_changed = not (_equal(each.place.get(each.key, each.value), each.value) or _is_closeable(each.value))
        is_stale = has_changed and not recorded.is_assigned_by_callback(each)
        if is_stale and (by_anyone or recorded.is_changed_by_handler(each)):
            return each.name
    return None


def _is_closeable(value: object) -> bool:
    """Return whether a value may be a client or connection, which the handler closes when it replaces it."""
    return hasattr(type(value), "close")


def _needs_restoring(change: _Change) -> bool:
    if change.key == "fields_cache":  # `old` is a copy
        return not _equal(change.old, change.new)
    return change.new is not change.old and (change.new is not _MISSING or change.key == "cell_contents")


def _has_only_grown(collection: Any, length: int, sample: list[Any]) -> bool:
    """Compare a collection with its sample. A dictionary's values are `_MISSING` if they can be restored."""
    if len(collection) < length:
        return False
    if isinstance(collection, dict):
        return all(key in collection and (old is _MISSING or _equal(collection[key], old)) for key, old in sample)
    return collection.issuperset(sample) if isinstance(collection, set) else all(map(_equal, collection, sample))


def _equal(first: object, second: object) -> bool:
    with suppress(Exception):
        return first is second or bool(first == second)
    return False


@contextmanager
def _restore(changes: list[_Change]) -> Iterator[None]:
    for change in changes:
        _write(change.place, change.key, change.old)
    try:
        yield
    finally:
        _redo(changes)


def _redo(changes: Iterable[_Change]) -> None:
    """Repeat the handler's changes, except where the callback has assigned a value of its own."""
    for change in changes:
        if _read(change.place, change.key) is change.old:
            _write(change.place, change.key, change.new)


@contextmanager
def _keep_saves_current(changes: list[_Change]) -> Iterator[None]:
    """Keep library code that saves a Django model from overwriting the job's later writes with the restored values."""
    if not changes:
        yield
        return
    from django.db.models.signals import pre_save

    def redo(instance: Any, **_: Any) -> None:
        _redo(each for each in changes if each.place is vars(instance) or each.place is vars(instance._state))

    pre_save.connect(redo)
    try:
        yield
    finally:
        pre_save.disconnect(redo)


def _read(place: Any, key: Any) -> object:
    try:
        return dict.get(place, key, _MISSING) if issubclass(type(place), dict) else object.__getattribute__(place, key)
    except (AttributeError, ValueError):  # an empty slot or cell
        return _MISSING


def _write(place: Any, key: Any, value: object) -> None:
    if issubclass(type(place), dict) and value is _MISSING:
        dict.pop(place, key, None)
    elif issubclass(type(place), dict):
        dict.__setitem__(place, key, value)
    elif value is _MISSING:
        object.__delattr__(place, key)
    else:
        object.__setattr__(place, key, value)
