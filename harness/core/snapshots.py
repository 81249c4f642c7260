"""Record the state of the objects in a job's arguments, to compare or to copy them later."""

import pickle
from collections.abc import Container, Mapping
from contextlib import ExitStack, suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from io import BytesIO
from operator import is_
from types import FunctionType, MemberDescriptorType
from typing import Any
from uuid import UUID

from harness.core import marks
from harness.core.edits import ContainerUnpickler, copy_containers
from harness.core.validation import Call

#: A handler cannot edit these.
IMMUTABLE = (date, time, timedelta, Decimal, UUID, Enum, type, FunctionType)
#: An argument of these types is never replaced by its decoded twin, so it needs no snapshot.
SCALARS = (str, int, float, bool, type(None))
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
    return {key: ArgumentSnapshot(value, only) for key, value in list_arguments(call) if type(value) not in SCALARS}


def list_arguments(call: Call) -> list[tuple[int | str, Any]]:
    """Return each argument with its position or name."""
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
        elif not isinstance(obj, IMMUTABLE) and (self._only is None or kind in self._only):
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


def can_pickle(value: Any) -> bool:
    """Return whether `pickle.dumps` would succeed."""
    with suppress(Exception):
        _Trial(BytesIO(), pickle.HIGHEST_PROTOCOL).dump(value)
        return True
    return False
