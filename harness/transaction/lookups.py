"""Tell `total = total + n` from `tenant = n` for a dictionary's entry, by whether it was read before it was replaced.

The values cannot tell. Neither a `threading.local` nor a dictionary reports its reads, but each lookup compares keys.
So the entry's key is exchanged for an equal string that counts the comparisons. The value is left alone.
"""

from typing import Any

from harness.transaction.log_handlers import IN_LOG_HANDLER


class CountingKey(str):
    """Counts the lookups of one entry until its value is replaced. The assignment that replaces it is the last."""

    __hash__ = str.__hash__

    def __init__(self, name: str) -> None:
        self.name = name
        self.lookups = 0
        #: The first value that has replaced the original one, or else that one. None if the entry was deleted.
        self.successor: object = None
        self._place: dict[Any, Any] | None = None

    def __eq__(self, other: object) -> bool:
        if type(other) is str and self.is_counting() and not IN_LOG_HANDLER.get():
            self.lookups += 1
        return str.__eq__(self, other)

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (self.name,)

    def start(self, place: dict[Any, Any], value: object) -> None:
        self._place, self.successor = place, value

    def stop(self) -> None:
        self.is_counting()
        self._place = None

    def is_counting(self) -> bool:
        """Return whether the entry still has its original value. Note the successor if it does not."""
        if self._place is None:
            return False
        value = self._place.get(_SameKey(self))
        if value is not self.successor:
            self._place, self.successor = None, value
        return self._place is not None

    def was_deleted(self) -> bool:
        """Return whether the entry was deleted or set to None, although it may have been assigned since."""
        return not self.is_counting() and self.successor is None

    @property
    def was_read(self) -> bool:
        """Whether the entry had another lookup than its replacement."""
        return self.lookups > 1


class _SameKey:
    """Finds the entry that has this very key, without being counted. An equal key belongs to a later entry."""

    def __init__(self, key: CountingKey) -> None:
        self._key = key

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return other is self._key


def count_lookups(place: dict[Any, Any], names: set[str]) -> dict[str, CountingKey]:
    """Count from zero the lookups of the entries with the given names, and give the others their original keys."""
    items = []
    for key, value in list(place.items()):
        name = _get_name(key)
        if name not in names:
            if type(key) is CountingKey:
                key.stop()
            items.append((name, value))
        elif type(key) is CountingKey and key.is_counting():
            key.lookups = 0
            items.append((key, value))
        else:
            items.append((counting := CountingKey(name), value))
            counting.start(place, value)
    if any(new is not old for (new, _), old in zip(items, place, strict=False)):
        place.clear()  # an assignment would keep the old key, and a deletion would change the order
        place.update(items)
    return {key.name: key for key, _ in items if type(key) is CountingKey}


def read_uncounted(place: dict[Any, Any]) -> dict[Any, Any]:
    """Return a copy of a dictionary with its original keys."""
    return {_get_name(key): value for key, value in place.items()}


def _get_name(key: Any) -> Any:
    return key.name if type(key) is CountingKey else key
