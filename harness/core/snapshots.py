"""Give an immediate retry the objects that the first attempt found, whatever its handler has done to them since.

`KeptArguments` copies only containers, so its copies share each object that a serializer has decoded. Decoding the
message again renews those, but drops what a hook has changed. So an argument that a hook has changed is copied.
"""

import logging
import pickle
from collections.abc import Callable, Container, Mapping
from contextlib import ExitStack, suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from io import BytesIO
from operator import is_
from types import FunctionType, MemberDescriptorType
from typing import Any
from uuid import UUID

from harness.core import marks
from harness.core.edits import ContainerUnpickler, copy_containers, renew_objects
from harness.core.validation import Call

#: A handler cannot edit these.
_IMMUTABLE = (date, time, timedelta, Decimal, UUID, Enum, type, FunctionType)
#: An argument of these types is never replaced by its decoded twin, so it needs no snapshot.
_SCALARS = (str, int, float, bool, type(None))
#: The modules of common models, whose pickling edits nothing. Restoring their attributes would triple the cost.
_HARMLESS_PICKLING = ("pydantic.main", "sqlalchemy.orm.state", "django.db.models.base")
_CACHED_CLASSES = 1024
#: By their IDs.
Objects = Mapping[int, Any]


class ArgumentSnapshot:
    """An argument as it is now, including the state of its objects.

    Args:
        value: The argument.
        only: The classes whose instances to copy. Any other object, such as a client that a hook has added, is shared.
        replacing: Objects to share in the place of others, by the IDs of those others.
    """

    def __init__(self, value: Any, only: Container[type] | None = None, replacing: Objects | None = None) -> None:
        pickler = _Pickler(file := BytesIO(), only, replacing or {})
        #: None if the argument cannot be copied, for example because it is nested too deeply.
        self.pickled: bytes | None = None
        with suppress(Exception):
            pickler.dump(value)
            pickler.dump([*pickler.copied.values()])  # tells which copy is whose
            self.pickled = file.getvalue()
        #: The objects that a copy does not share, by their IDs.
        self.objects = pickler.copied
        self.shared = pickler.shared
        #: The same objects as `shared`, which holds a copy of each that is a container.
        self.originals = pickler.originals
        #: The attributes of the objects that choose what their pickle holds, by the IDs of those objects.
        self.attributes = pickler.attributes
        states = (each for each in self.objects.values() if type(each).__module__ == "sqlalchemy.orm.state")
        #: Whether an ORM object among them belongs to a session.
        self.is_attached = any(getattr(each, "session_id", None) for each in states)
        self._only = only

    def is_same(self, other: "ArgumentSnapshot") -> bool:
        return self.pickled == other.pickled and all(map(is_, self.shared, other.shared))

    def copy(self, default: Any, constants: Container[int] = ()) -> Any:
        """Return a copy, or `default` if there is none. Not every object that can be pickled can be loaded.

        The copy shares the objects whose IDs are in `constants`.
        """
        if self.pickled is not None and self.objects:
            with suppress(Exception):
                unpickler = ContainerUnpickler(BytesIO(self.pickled), self.shared)
                value = unpickler.load()
                pairs = [*zip(unpickler.load(), self.objects.values(), strict=True)]
                wrong = {id(made): each for made, each in pairs if id(each) in constants and made is not each}
                only = {type(made) for made, _ in pairs}  # a pickle may rebuild an object as its base class
                return ArgumentSnapshot(value, only, wrong).copy(default) if wrong else value
        return default


#: By each argument's position or name.
CallSnapshot = dict[int | str, ArgumentSnapshot]


def take_snapshot(call: Call, only: Container[type] | None = None) -> CallSnapshot:
    """Return a snapshot of the arguments."""
    return {key: ArgumentSnapshot(value, only) for key, value in _list(call) if type(value) not in _SCALARS}


def _list(call: Call) -> list[tuple[int | str, Any]]:
    return [*enumerate(call[0]), *call[1].items()]


class _Pickler(pickle.Pickler):
    """Pickles what it can. Classes stay in a list with the shared objects, so that they need not be importable."""

    def __init__(self, file: BytesIO, only: Container[type] | None, replacing: Objects) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._only = only
        self._replacing = replacing
        self.attributes: dict[int, dict[str, Any]] = {}
        self.copied: dict[int, Any] = {}
        self.shared: list[Any] = []
        self.originals: list[Any] = []

    def reducer_override(self, obj: Any) -> Any:
        if obj is ContainerUnpickler:
            return NotImplemented
        if (found := marks.get_marks(obj)) is not None:  # its own pickle omits them
            return marks.mark, (marks.plain(obj), found)
        kind: type = type(obj)
        if id(obj) in self._replacing:
            obj = self._replacing[id(obj)]
        elif not isinstance(obj, _IMMUTABLE) and (self._only is None or kind in self._only):
            with suppress(Exception):  # a lock or a connection cannot be pickled
                if isinstance(reduced := _reduce(obj), tuple):
                    self.copied[id(obj)] = obj
                    if _has_own_pickling(kind):
                        self.attributes[id(obj)] = dict(getattr(obj, "__dict__", {}))
                    return reduced
        self.originals.append(obj)
        self.shared.append(copy_containers(obj, {}))
        return ContainerUnpickler, (len(self.shared) - 1,)


class _Trial(pickle.Pickler):
    """Fails where `pickle.dumps` does, but leaves the objects as they were."""

    def reducer_override(self, obj: Any) -> Any:
        kind: type = type(obj)
        return _reduce(obj) if not isinstance(obj, type) and _has_own_pickling(kind) else NotImplemented


def _reduce(obj: Any) -> Any:
    """Return how to pickle an object, and leave its attributes as they were.

    A `__getstate__` may drop a connection from the object itself, or fill a cache, as that of a `QuerySet` does.
    """
    kind: type = type(obj)
    if not _has_own_pickling(kind):
        return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    with ExitStack() as restore:
        for slot in _list_slots(kind):
            with suppress(AttributeError):  # it is empty
                restore.callback(slot.__set__, obj, slot.__get__(obj))
        with suppress(AttributeError, TypeError):  # it has only slots
            attributes = object.__getattribute__(obj, "__dict__")
            object.__setattr__(obj, "__dict__", attributes.copy())
            restore.callback(object.__setattr__, obj, "__dict__", attributes)
        return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


@lru_cache(_CACHED_CLASSES)
def _has_own_pickling(kind: type) -> bool:
    methods = (getattr(kind, name) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    return any(isinstance(each, FunctionType) and each.__module__ not in _HARMLESS_PICKLING for each in methods)


@lru_cache(_CACHED_CLASSES)
def _list_slots(kind: type) -> list[MemberDescriptorType]:
    members = (each for base in kind.__mro__ if "__slots__" in vars(base) for each in vars(base).values())
    return [each for each in members if isinstance(each, MemberDescriptorType)]


def plan_renewal(
    call: Call, before_hooks: CallSnapshot | None, decode: Callable[[], Call], *, is_pickled: bool = False
) -> Callable[[Call], Call] | None:
    """Return a function that renews the objects in a copy of `call`, or None if there are none to renew.

    Args:
        call: The arguments, after the hooks and before the first attempt.
        before_hooks: The arguments as they were decoded, or None if the job has no hook that could edit them.
        decode: Decodes the message again.
        is_pickled: Whether the message is a pickle.
    """
    if before_hooks is None:
        return partial(_renew, decode, [])
    decoded = _collect_objects(before_hooks)
    if not decoded and all(each.pickled for each in before_hooks.values()):
        return None
    classes = set(map(type, decoded.values()))
    now = take_snapshot(call, classes)
    if not is_pickled and _is_irreplaceable(before_hooks, now):
        return None
    edited = {key: each for key, each in now.items() if key not in before_hooks or not each.is_same(before_hooks[key])}
    if not edited:
        return partial(_renew, decode, [])
    if not is_pickled and _has_touched_rows(decoded, edited):
        return _keep_objects
    if is_pickled and (objects := _collect_objects(edited)):
        classes |= _find_parts(objects, classes)
        if any(map(_is_mapped, _list_shared_parts(objects, classes))):
            return partial(_renew_without_edits, decode)  # it would still belong to the original of its copied owner
        now = take_snapshot(call, classes)  # a part may also be an argument, which links it to its owner
    values = dict(_list(call))
    groups = [{key: values[key] for key in keys} for keys in _group_by_objects(now) if keys & edited.keys()]
    return partial(_renew, decode, [(set(group), ArgumentSnapshot(group, classes)) for group in groups])


def _is_irreplaceable(before: CallSnapshot, now: CallSnapshot) -> bool:
    """Return whether neither a copy nor a newly decoded object would be what the hooks have left.

    An ORM object may have joined or left a session, and a pickle may omit an attribute that a hook has set.
    """
    if any(argument.is_attached for argument in (*before.values(), *now.values())):
        return True
    earlier = {key: value for argument in before.values() for key, value in argument.attributes.items()}
    return any(
        key in earlier and earlier[key].get(name, earlier) is not value
        for argument in now.values()
        for key, attributes in argument.attributes.items()
        for name, value in attributes.items()
    )


def _has_touched_rows(decoded: Objects, edited: CallSnapshot) -> bool:
    """Return whether a hook has changed a decoded ORM object, or may have linked a decoded object to one.

    The hook may hold a related row for the handler, and only the originals of both can join one session.
    """
    has_rows = any(map(_is_mapped, decoded.values()))
    arguments = (each for each in edited.values() if each.objects or has_rows)
    return any(_is_mapped(part) for each in arguments for part in (*each.objects.values(), *each.originals))


def _group_by_objects(snapshot: CallSnapshot) -> list[set[int | str]]:
    """Group the arguments that have objects in common, which they keep only if they are copied together."""
    groups: dict[int | str, set[int | str]] = {}
    holders: dict[int, int | str] = {}
    for key, argument in snapshot.items():
        groups[key] = {key}
        linked = {holders.setdefault(each, key) for each in argument.objects}
        group = {key}.union(*(groups[each] for each in linked))
        groups |= dict.fromkeys(group, group)
    return list({id(group): group for group in groups.values()}.values())


def _find_parts(objects: Objects, classes: set[type]) -> set[type]:
    """Return the classes of what a hook has loaded into the unpickled objects, such as an ORM relationship."""
    by_class: dict[type, list[Any]] = {}
    for part in _list_shared_parts(objects, classes):
        by_class.setdefault(type(part), []).append(part)
    found: set[type] = set()
    for parts in by_class.values():
        with suppress(Exception):
            _Trial(BytesIO(), pickle.HIGHEST_PROTOCOL).dump(parts)  # a client with a lock or a connection stays shared
            found.update(map(type, ArgumentSnapshot(parts).objects.values()))
    return found


def _list_shared_parts(objects: Objects, classes: set[type]) -> list[Any]:
    """Return the mutable parts of `objects` that are not instances of `classes`."""
    parts = ArgumentSnapshot(list(objects.values()), classes).originals
    return [each for each in parts if not isinstance(each, _IMMUTABLE)]


def _is_mapped(value: object) -> bool:
    """Return whether `value` is an instance of a SQLAlchemy model, or one of its relationships."""
    return hasattr(type(value), "_sa_class_manager") or hasattr(type(value), "_sa_adapter")


def _collect_objects(snapshot: CallSnapshot) -> dict[int, Any]:
    return {key: value for argument in snapshot.values() for key, value in argument.objects.items()}


def _keep_objects(kept: Call) -> Call:
    _warn_of_orm_objects("as the failed run has left them")
    return kept


def _renew_without_edits(decode: Callable[[], Call], kept: Call) -> Call:
    _warn_of_orm_objects("as they were sent, without the hook's changes")
    return _renew(decode, [], kept)


def _warn_of_orm_objects(state: str) -> None:
    logging.getLogger("harness").warning(
        "A hook has loaded or changed ORM objects that cannot be copied safely, so the immediate retry gets the "
        "objects in its arguments %s. Pass an ID instead, and load the object in the handler.",
        state,
    )


def _renew(decode: Callable[[], Call], edited: list[tuple[set[int | str], ArgumentSnapshot]], kept: Call) -> Call:
    decoded = decode()
    values = dict(_list(renew_objects(kept, decoded)))
    # A decoder may return an existing instance, which the application compares by identity.
    constants = _collect_objects(take_snapshot(decoded)) if edited else {}
    for keys, snapshot in edited:
        values |= snapshot.copy({key: value for key, value in _list(kept) if key in keys}, constants)
    return tuple(values[position] for position in range(len(kept[0]))), {name: values[name] for name in kept[1]}
