"""Tell from the observed values whether a fault has lost work or repeated it."""

from collections.abc import Iterator, Mapping, Sequence, Sized
from dataclasses import fields, is_dataclass
from decimal import Decimal
from enum import Enum, auto
from numbers import Real
from typing import Any


class Direction(Enum):
    """The way in which a value is wrong."""

    lost = auto()
    repeated = auto()
    unknown = auto()


def find_direction(before: Any, expected: Any, value: Any) -> Direction:
    """Return whether all wrong parts of `value` fall short of `expected`, or all go beyond it, seen from `before`."""
    directions = set(_compare(before, expected, value))
    return directions.pop() if len(directions) == 1 else Direction.unknown


def _compare(before: Any, expected: Any, value: Any) -> Iterator[Direction]:
    if value == expected:
        return
    if value == before:
        yield Direction.lost
    elif _is_number(expected) and _is_number(value):
        yield _compare_numbers(before if _is_number(before) else 0, expected, value)
    elif _is_collection(expected) and _is_collection(value) and len(expected) != len(value):
        yield _compare_numbers(len(before) if _is_collection(before) else 0, len(expected), len(value))
    elif (parts := _split(expected)) and parts.keys() == (found := _split(value)).keys():
        earlier = _split(before)
        for key, part in parts.items():
            yield from _compare(earlier.get(key), part, found[key])
    else:
        yield Direction.unknown


def _compare_numbers(before: Any, expected: Any, value: Any) -> Direction:
    if before == expected:
        return Direction.unknown
    return Direction.repeated if (value > expected) == (expected > before) else Direction.lost


def _is_number(value: Any) -> bool:
    return isinstance(value, Real | Decimal)


def _is_collection(value: Any) -> bool:
    return isinstance(value, Sized) and not isinstance(value, str | bytes)


def _split(value: Any) -> Mapping[Any, Any]:
    """Return the parts of a value by their key, index or field."""
    if isinstance(value, Mapping):
        return value
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return dict(enumerate(value)) if isinstance(value, Sequence) and _is_collection(value) else {}
