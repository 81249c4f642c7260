"""Keep every digit of a number that an operator types as JSON for a `Decimal`."""

import json
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any


class TypedNumber(Decimal):
    """A JSON number that a float would spell differently, until `settle_numbers` has chosen its type."""

    __slots__ = ()


class _WatchedFloat(float):
    """A float that notices when it is read as text, which is how pydantic converts one to a `Decimal`."""

    def __init__(self, number: TypedNumber) -> None:
        self.number = number
        self.is_decimal = False

    def __str__(self) -> str:
        self.is_decimal = True
        return str(self.number)


def parse_json(text: str | bytes) -> Any:
    """Like `json.loads`, but return a `TypedNumber` where a float would lose or change a digit."""
    return json.loads(text, parse_float=lambda word: float(word) if repr(float(word)) == word else _parse_exactly(word))


def _parse_exactly(word: str) -> TypedNumber:
    try:
        return TypedNumber(word)
    except ArithmeticError:
        raise ValueError(f"the exponent of {word[:40]} is out of range") from None


def settle_numbers(arguments: Any, validate: Callable[[Any], object]) -> Any:
    """Replace each `TypedNumber` with a `Decimal` if `validate` converts it to one, and otherwise with a float."""
    probes: dict[int, _WatchedFloat] = {}
    trial = _replace(arguments, lambda number: probes.setdefault(id(number), _WatchedFloat(number)))
    if not probes:
        return arguments
    with suppress(Exception):  # the caller validates the result, and reports what is wrong with it
        validate(trial)
    return _replace(arguments, lambda number: Decimal(number) if probes[id(number)].is_decimal else float(number))


def _replace(value: Any, convert: Callable[[TypedNumber], Any]) -> Any:
    if isinstance(value, dict):
        return {key: _replace(item, convert) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace(item, convert) for item in value]
    return convert(value) if isinstance(value, TypedNumber) else value
