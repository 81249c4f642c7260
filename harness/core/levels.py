"""Find out what a large value holds, one level of nesting at a time. This makes no Python call for each item."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

#: The types that hold no other value.
LEAVES = frozenset((str, int, float, type(None), bool, bytes, date, datetime, time, timedelta, Decimal, UUID))
BUILTINS = LEAVES | {dict, list, tuple}
#: A value that is deeper may be cyclic.
_MAX_LEVELS = 20


def is_builtin(value: Any) -> bool:
    """Return whether a value consists only of `BUILTINS`, without their subclasses, and is not too deep."""
    level = [value]
    for _ in range(_MAX_LEVELS):
        kinds = set(map(type, level))
        if kinds <= LEAVES:
            return True
        if not kinds <= BUILTINS:
            return False
        containers = {id(each): each for each in level if type(each) not in LEAVES}
        level = [part for each in containers.values() for part in (each.values() if type(each) is dict else each)]
        if not level:
            return True
    return False
