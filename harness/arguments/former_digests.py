"""Reconstruct arguments as 0.1.0 sent them on schema 0005, so that the digests it stored still match.

That release sent a value as the caller wrote it, and kombu preserved the types that JSON lacks. Later releases send it
as pydantic dumps the declared type: `{"price": Decimal("2.50")}` becomes `{"price": "2.50", "quantity": 1}`. Only a
hash of the first form is stored, so this module enumerates spellings that give the handler the same value.

A worker cannot guess what validation has dropped or coerced, so the producer also vouches for the first form in the
`ORIGINAL_DIGEST` header.
"""

import dataclasses
import hashlib
from collections.abc import Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import combinations
from typing import Any
from uuid import UUID

from pydantic import RootModel
from pydantic_core import to_jsonable_python

from harness.arguments.parts import get_fields, list_written_names

ORIGINAL_DIGEST = "harness_original_digest"
#: Has that role in the stored messages with generated values that releases up to 0.13 sent.
CALLER_DIGEST = "harness_caller_digest"
#: One way to spell a value differently, and the keys that lead to it. All items of a list share a path.
_Variant = tuple[str, tuple[Any, ...]]
_LIKELIEST_FIRST = ("omitted", "unaliased", "computed", "number", "string", "isoformat")
_PRESERVED_BY_KOMBU = (bytes, date, time, Decimal, UUID)


def link_digests(original: bytes, sent: bytes) -> str:
    """Return the header's value. It covers both forms, so it has no effect if copied to another message."""
    return hashlib.sha256(original + sent).hexdigest()[:32]


def former_spellings(sent: Any, validated: Any) -> Iterator[Any]:
    """Yield equivalent spellings of `sent`, the most likely first. The number is exponential: take only a prefix.

    Args:
        sent: `(args, kwargs)` from a message.
        validated: The same arguments as the handler receives them.
    """
    first = _Speller(set())
    yield first.spell(sent, validated)
    variants = list(first.possible)
    kinds = sorted({kind for kind, _ in variants}, key=_LIKELIEST_FIRST.index)
    # Callers are mostly consistent. Apply each kind of variant everywhere or nowhere, with ever more exceptions.
    styles = [{variant for variant in variants if variant[0] in chosen} for chosen in _subsets(kinds)]
    seen: set[frozenset[_Variant]] = {frozenset()}
    for exceptions in _subsets(variants):
        for style in styles:
            if (chosen := frozenset(style.symmetric_difference(exceptions))) not in seen:
                seen.add(chosen)
                yield _Speller(set(chosen)).spell(sent, validated)


def _subsets(items: list[Any]) -> Iterator[tuple[Any, ...]]:
    for size in range(len(items) + 1):
        yield from combinations(items, size)


class _Speller:
    """Spell a value with the chosen variants, and record which variants were possible."""

    def __init__(self, chosen: set[_Variant]) -> None:
        self.chosen = chosen
        self.possible: dict[_Variant, None] = {}

    def spell(self, sent: Any, value: Any, path: tuple[Any, ...] = ()) -> Any:
        value = value.root if isinstance(value, RootModel) else value
        # Validation left it alone. Inside an argument, however, the sender may have turned 3 into 3.0.
        if sent is value and not (isinstance(sent, float) and len(path) > 2):
            return sent
        if isinstance(sent, dict):
            spell = self._mapping if isinstance(value, Mapping) else self._model
            return spell(sent, value, path)
        if not isinstance(sent, list | tuple):
            return self._scalar(sent, value, path)
        if isinstance(value, set | frozenset):
            value = sorted(value, key=str)
        if not isinstance(value, list | tuple) or len(value) != len(sent):
            return sent
        return [
            self.spell(item, value[index], (*path, index) if isinstance(sent, tuple) else path)
            for index, item in enumerate(sent)
        ]

    def _uses(self, kind: str, path: tuple[Any, ...]) -> bool:
        self.possible[kind, path] = None
        return (kind, path) in self.chosen

    def _mapping(self, sent: dict[Any, Any], value: Mapping[Any, Any], path: tuple[Any, ...]) -> Any:
        by_key = {str(getattr(key, "value", key)): item for key, item in value.items()}
        return {key: self.spell(item, by_key.get(key, item), (*path, key)) for key, item in sent.items()}

    def _model(self, sent: dict[Any, Any], model: Any, path: tuple[Any, ...]) -> Any:
        kind: type = type(model)
        fields = get_fields(kind)
        names = list_written_names(kind)
        spelled = {}
        for key, item in sent.items():
            name = names.get(key, key)
            inner = (*path, key)
            if name not in fields:
                spelled[key] = item
                continue
            value = getattr(model, name, item)
            if _is_default(fields[name], value) and self._uses("omitted", inner):
                continue
            spelled[name if name != key and self._uses("unaliased", ()) else key] = self.spell(item, value, inner)
        for name in getattr(type(model), "model_computed_fields", ()):
            value = getattr(model, name)
            item = self.spell(to_jsonable_python(value), value, (*path, name))
            if self._uses("computed", ()):
                spelled[name] = item
        return spelled

    def _scalar(self, sent: Any, value: Any, path: tuple[Any, ...]) -> Any:
        if (number := _as_number(value)) is not None and self._uses("number", path):
            return number
        if not isinstance(value, _PRESERVED_BY_KOMBU) or self._uses("string", path):
            return sent
        if isinstance(value, datetime | time):
            text = value.isoformat()
            if text != sent and self._uses("isoformat", path):
                return text
            return type(value).fromisoformat(text)  # as kombu does: pydantic's time zones have a different repr
        return value


def _is_default(field: Any, value: Any) -> bool:
    if field.default_factory in (list, dict, set, tuple, frozenset):
        return bool(value == field.default_factory())
    return field.default is not dataclasses.MISSING and bool(value == field.default)


def _as_number(value: Any) -> float | None:
    """Return the JSON number, of another type, that pydantic converts to exactly this value."""
    if isinstance(value, timedelta) and not value.microseconds:
        return int(value.total_seconds())
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, Decimal) and value.is_finite() and value.adjusted() < 20:
        return next((number for number in (int(value), float(value)) if str(number) == str(value)), None)
    return None
