"""Restore the application's thread-locals for an after-commit callback, whose helper may replace them."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Number
from operator import eq
from typing import Any

from harness.core.errors import UsageError
from harness.transaction.guesses.places import MISSING, Reassignment, are_identical, read, restore, write
from harness.transaction.lookups import CountingKey, count_lookups, read_uncounted

_BUFFERS = (list, dict, set, deque)

#: The keys that count the lookups of attributes, by the ID of the thread's dictionary and the attribute's name.
type CountingKeys = dict[tuple[int, str], CountingKey]


class LostThreadLocal(UsageError):
    """A callback has reset a thread-local value, to which the handler had gone on adding."""


class ReplacedLocals:
    """The thread-local attributes that the callbacks of one transaction have replaced."""

    def __init__(self) -> None:
        #: For each attribute, the value that a callback was given, and the one that it left.
        self._replaced: dict[tuple[int, str], tuple[object, object]] = {}

    @contextmanager
    def restore(self, changes: list[Reassignment], keys: CountingKeys) -> Iterator[None]:
        """Give the block the earlier values. Raises LostThreadLocal if it resets one that has grown since."""
        shown = [change._replace(old=self._find_value(change)) for change in changes]
        lost = None
        with restore(shown):
            yield
            for change, given in zip(changes, shown, strict=True):
                if (left := read(change.place, change.key)) is given.old:
                    continue
                if isinstance(left, Number) and left == given.old:
                    write(change.place, change.key, change.new)
                elif self._loses_additions(change, keys.get((id(change.place), change.key))):
                    lost = change.key
                else:  # in a plain task, the handler's next assignment would have replaced it again
                    self._replaced[id(change.place), change.key] = change.old, left
                    write(change.place, change.key, change.new)
        if lost is not None:
            raise LostThreadLocal(
                f"The callback saw the thread-local attribute {lost!r} as it was at its own commit, and replaced it. "
                "The job's later changes to that attribute are lost. Pass the value to the callback as an argument"
            )

    def _loses_additions(self, change: Reassignment, key: CountingKey | None) -> bool:
        """Return whether a plain task's handler may have added to the value that a callback has left."""
        if key is not None and key.successor is not change.old:
            return key.was_read and may_include(key.successor, change.old)
        earlier, _ = self._replaced.get((id(change.place), change.key), (MISSING, None))
        return may_include(change.new, change.old) or may_include(change.old, earlier)

    def _find_value(self, change: Reassignment) -> object:
        """Return the value at the callback's commit, or the successor of a buffer that has been drained."""
        given, left = self._replaced.get((id(change.place), change.key), (MISSING, None))
        return left if given is change.old and isinstance(given, _BUFFERS) else change.old


def watch_additions(place: dict[str, Any]) -> CountingKeys:
    """Begin to count the lookups of the attributes that may be either a total or an ID."""
    names = {name for name, value in read_uncounted(place).items() if type(value) in (int, str)}
    return {(id(place), name): key for name, key in count_lookups(place, names).items()}


def may_include(later: Any, earlier: Any) -> bool:
    """Return whether `later` may be the result of adding to `earlier`, rather than an unrelated value."""
    if later is earlier or isinstance(earlier, bool):
        return False
    if not isinstance(earlier, (str, bytes, tuple, frozenset, *_BUFFERS)):
        return hasattr(type(earlier), "__add__") and hasattr(type(later), "__add__")  # a sum does not show its parts
    if type(later) is not type(earlier) or not 0 < len(earlier) <= len(later):
        return False
    if isinstance(earlier, str | bytes):
        return len(later) > len(earlier) and all(map(eq, earlier, later, strict=False))
    if isinstance(earlier, set | frozenset | dict):
        return all(item in later for item in earlier)
    return are_identical(earlier, later)
