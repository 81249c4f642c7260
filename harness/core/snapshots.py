"""Give an immediate retry the objects that the first attempt found, whatever its handler has done to them since.

`KeptArguments` copies only containers, so its copies share each object that a serializer has decoded. Decoding the
message again renews those, but drops what a hook has changed. Only if a hook has changed something are they copied.
"""

import pickle
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from io import BytesIO
from operator import is_
from types import FunctionType
from typing import Any
from uuid import UUID

from harness.core import marks
from harness.core.edits import ContainerUnpickler, copy_containers, renew_objects
from harness.core.validation import Call

#: A handler cannot edit these.
_IMMUTABLE = (date, time, timedelta, Decimal, UUID, Enum, type, FunctionType)


class CallSnapshot:
    """A call's arguments as they are now, including the state of their objects.

    Args:
        call: The positional and keyword arguments.
        only: The objects to copy, by their IDs. Any other, such as a client that a hook has added, is shared.
    """

    def __init__(self, call: Call, only: Mapping[int, Any] | None = None) -> None:
        pickler = _Pickler(file := BytesIO(), only)
        #: None if the arguments cannot be copied, for example because they are nested too deeply.
        self.pickled: bytes | None = None
        with suppress(Exception):
            pickler.dump(call)
            self.pickled = file.getvalue()
        #: The objects that a copy does not share, by their IDs.
        self.objects = pickler.copied
        self.shared = pickler.shared

    def is_same(self, other: "CallSnapshot") -> bool:
        return self.pickled == other.pickled and all(map(is_, self.shared, other.shared))

    def copy(self) -> Call:
        assert self.pickled is not None
        args, kwargs = ContainerUnpickler(BytesIO(self.pickled), self.shared).load()
        return args, kwargs


class _Pickler(pickle.Pickler):
    """Pickles what it can. Classes stay in a list with the shared objects, so that they need not be importable."""

    def __init__(self, file: BytesIO, only: Mapping[int, Any] | None) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._only = only
        self.copied: dict[int, Any] = {}
        self.shared: list[Any] = []

    def reducer_override(self, obj: Any) -> Any:
        if obj is ContainerUnpickler:
            return NotImplemented
        if (found := marks.get_marks(obj)) is not None:  # its own pickle omits them
            return marks.mark, (marks.plain(obj), found)
        if not isinstance(obj, _IMMUTABLE) and (self._only is None or id(obj) in self._only):
            with suppress(Exception):  # a lock or a connection cannot be pickled
                if isinstance(reduced := obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL), tuple):
                    self.copied[id(obj)] = obj
                    return reduced
        self.shared.append(copy_containers(obj, {}))
        return ContainerUnpickler, (len(self.shared) - 1,)


def plan_renewal(
    call: Call, before_hooks: CallSnapshot | None, decode: Callable[[], Call]
) -> Callable[[Call], Call] | None:
    """Return a function that renews the objects in a copy of `call`, or None if the message has none.

    Args:
        call: The arguments, after the hooks and before the first attempt.
        before_hooks: The arguments as they were decoded, or None if the job has no hook that could edit them.
        decode: Decodes the message again.
    """
    if before_hooks is not None and before_hooks.pickled is not None:
        if not before_hooks.objects:
            return None
        after_hooks = CallSnapshot(call, before_hooks.objects)
        if after_hooks.pickled is not None and not after_hooks.is_same(before_hooks):
            return lambda _: after_hooks.copy()
    return partial(_decode_again, decode)


def _decode_again(decode: Callable[[], Call], kept: Call) -> Call:
    return renew_objects(kept, decode())
