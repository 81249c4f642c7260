"""Describe what one commit has added to a queue or a total, and add that to what the earlier listeners have left."""

from collections import Counter, deque
from copy import copy
from dataclasses import dataclass
from itertools import islice
from numbers import Number
from operator import is_
from typing import Any


@dataclass(eq=False, repr=False, slots=True)
class AddedItems:
    """The new items of a list, a set or a deque."""

    #: A queue of the application's class that holds only those items.
    items: Any
    #: Whether the entry had work at the earlier commit.
    was_filled: bool

    @classmethod
    def between(cls, earlier: Any, later: Any) -> AddedItems:
        items = copy(later)
        items.clear()
        if isinstance(later, set):
            items.update(later.difference(earlier))
        else:
            items.extend(_list_new_objects(earlier, later))
        return cls(items, was_filled=bool(earlier))

    def add_to(self, left: Any) -> Any:
        if not left:
            return self.items
        if isinstance(left, set):
            left.update(self.items)
        else:
            left.extend(self.items)
        return left


@dataclass(eq=False, repr=False, slots=True)
class NextValue:
    """A value that was computed from the earlier one, or that replaced it after it had been read."""

    earlier: Any
    later: Any

    @property
    def was_filled(self) -> bool:
        return bool(self.earlier)

    def add_to(self, left: Any) -> Any:
        """Return the later value, less the part that a listener has taken. Listeners leave an ID alone."""
        if left is self.earlier:
            return self.later
        if isinstance(self.later, Number):
            later: Any = self.later
            return (left or 0) + later - self.earlier
        if isinstance(self.later, str | bytes | tuple):
            return self.later[len(self.earlier) :]
        return self.later - self.earlier if isinstance(self.later, frozenset) else self.later


def _list_new_objects(earlier: list[Any] | deque[Any], later: list[Any] | deque[Any]) -> list[Any]:
    if all(map(is_, earlier, later, strict=False)):
        return list(islice(later, len(earlier), None))
    known = Counter(map(id, earlier))
    added = []
    for item in later:
        known[id(item)] -= 1
        if known[id(item)] < 0:
            added.append(item)
    return added
