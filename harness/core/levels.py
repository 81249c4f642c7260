"""Find out what a large value holds, one level of nesting at a time. This makes no Python call for each item."""

from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, compress
from typing import Any
from uuid import UUID

#: The types that hold no other value.
LEAVES = frozenset((str, int, float, type(None), bool, bytes, date, datetime, time, timedelta, Decimal, UUID))
#: Returns the parts of all these instances of one class, or None if it cannot tell.
ListParts = Callable[[type, list[Any]], Iterable[Any] | None]
#: A value that is deeper may be cyclic.
_MAX_LEVELS = 20


def list_builtin_parts(kind: type, values: list[Any]) -> Iterable[Any] | None:
    """Return the items of dictionaries, lists or tuples, but not of their subclasses."""
    if kind is dict:
        return chain.from_iterable(map(dict.values, values))
    return chain.from_iterable(values) if kind in (list, tuple) else None


def list_types(value: Any, list_parts: ListParts = list_builtin_parts) -> list[type] | None:
    """Return the types of a value and of all its parts, or None if it is too deep or a part cannot be opened."""
    found: list[type] = []
    level = [value]
    for _ in range(_MAX_LEVELS):
        types = list(map(type, level))
        found += types
        below: list[Any] = []
        kinds = set(types)
        for kind in kinds - LEAVES:
            values = level if len(kinds) == 1 else list(compress(level, map({kind}.__contains__, types)))
            distinct = dict(zip(map(id, values), values, strict=True))
            if (parts := list_parts(kind, list(distinct.values()))) is None:
                return None
            below += parts
        if not below:
            return found
        level = below
    return None
