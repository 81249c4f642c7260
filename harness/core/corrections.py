"""Choose what to send for a value that its validators have edited in place.

The handler must get what validating the caller's value once gives. The first of these forms that validates to it is
sent:

1. The edited form, whose digest releases up to 0.9.0 store.
2. The caller's value with what the validators added or replaced for good, which may come from the sender's context.
3. The caller's value.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from functools import cached_property, partial
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import BaseModel

from harness.core import marks
from harness.core.edits import copy_containers, is_edited

_INVALID = object()
_MISSING = object()
_SCALARS = (str, int, float, type(None))
_SINGLE_VALUES = frozenset((*_SCALARS, bool, date, datetime, Decimal, UUID))


class _Trial(NamedTuple):
    """The result of validating a copy, and that copy afterwards."""

    valid: Any
    edited: Any


@dataclasses.dataclass
class EditedValue:
    """A value that validation edits.

    Attributes:
        original: The value as the caller passed it. It is never changed.
        validate: Validates a value in place, as a worker would.
        can_send: Returns whether the message's serializer accepts a value.
    """

    original: Any
    validate: Callable[[Any], Any]
    can_send: Callable[[Any], bool]

    def is_kept_by(self, form: Any, *, is_dump: bool = False) -> bool:
        """Return whether an edited form validates to the right value. A dump has survived a round trip already."""
        trial = self._try(form)
        if trial.valid is _INVALID:
            return False
        if not is_edited(form, trial.edited):
            return is_dump or self.is_right(trial.valid)
        # A field that varies cannot be ignored here: it may be a salted hash of a salted hash.
        return matches(trial.valid, self._first.valid, self._first.valid)

    def is_settled(self, form: Any) -> bool:
        """Return whether a form is valid, and validating it edits nothing."""
        trial = self._try(form)
        return trial.valid is not _INVALID and not is_edited(form, trial.edited)

    def is_right(self, valid: Any) -> bool:
        """Return whether the original validates to `valid`, apart from the fields that differ each time."""
        expected = self._first.valid
        return matches(valid, expected, expected) or matches(valid, expected, self._try(self.original).valid)

    def correct(self) -> Any:
        """Return the original, with the added keys if they do no harm. The worker reports an invalid one."""
        if self._first.valid is _INVALID:
            return self.original
        with suppress(RecursionError):
            once = self._first.edited
            twice = self._try(once).edited
            for replaces in (True, False):
                extended = self._add_keys(self.original, once, twice, replaces=replaces)
                if not is_edited(self.original, extended):
                    break
                if self.is_right(self._try(extended).valid):
                    return marks.mark(extended, marks.get_marks(self.original))
        return self.original

    def find_generated(self, edited: Any) -> list[marks.Path]:
        """Return the paths of the keys that were added to `edited`, and that get another value each time."""
        again = self._first.edited
        with suppress(RecursionError):
            if is_edited(edited, again):
                return list(_find_generated(self.original, edited, again))
        return []

    @cached_property
    def _first(self) -> _Trial:
        return self._try(self.original)

    def _try(self, value: Any) -> _Trial:
        value = copy_containers(marks.plain(value))
        try:
            return _Trial(self.validate(value), value)
        except Exception:  # a validator may raise anything
            return _Trial(_INVALID, value)

    def _add_keys(self, original: Any, once: Any, twice: Any, *, replaces: bool) -> Any:
        """Return `original` with the values that one validation adds, or `replaces`, and a second one leaves alone."""
        if original is once:
            return original
        if _are_parallel_lists(original, once):
            add_keys = partial(self._add_keys, replaces=replaces)
            return list(map(add_keys, original, once, twice if _are_parallel_lists(once, twice) else once))
        if not (isinstance(original, Mapping) and isinstance(once, Mapping)):
            return once if replaces and self._is_final(once, twice) else original
        extended = dict(original.items())
        for key, part in once.items():
            again = twice.get(key, _MISSING) if isinstance(twice, Mapping) else part
            if original.get(key) is not None:
                extended[key] = self._add_keys(original[key], part, again, replaces=replaces)
            elif self._is_final(part, again):
                extended[key] = part
        return extended

    def _is_final(self, once: Any, twice: Any) -> bool:
        return not is_edited(once, twice) and (isinstance(once, _SCALARS) or self.can_send(once))


def _are_parallel_lists(one: Any, other: Any) -> bool:
    return isinstance(one, list | tuple) and isinstance(other, list | tuple) and len(one) == len(other)


def _find_generated(original: Any, one: Any, other: Any) -> Iterator[marks.Path]:
    if one is other:
        return
    if _are_parallel_lists(original, one) and _are_parallel_lists(one, other):
        for index, items in enumerate(zip(original, one, other, strict=True)):
            yield from ([index, *path] for path in _find_generated(*items))
    elif all(isinstance(value, Mapping) for value in (original, one, other)):
        for key in one:
            if not isinstance(key, str) or key not in other:
                continue
            if original.get(key) is not None:
                yield from ([key, *path] for path in _find_generated(original[key], one[key], other[key]))
            elif is_edited(one[key], other[key]):
                yield [key]


def matches(value: Any, first: Any, second: Any) -> bool:
    """Return whether a validated value equals `first` wherever `first` equals `second`."""
    try:
        return value is not _INVALID and first is not _INVALID and _matches(value, first, second, {})
    except RecursionError:
        return _is_equal(value, first)


def _matches(value: Any, first: Any, second: Any, seen: dict[tuple[int, int], object]) -> bool:
    if value is first or (id(value), id(first)) in seen:  # a validator may link a model to its parent
        return True
    if type(first) in _SINGLE_VALUES:
        return _is_equal(value, first) or (second is not _INVALID and not _is_equal(first, second))
    parts = _get_content(value)
    firsts = _get_content(first)
    seconds = firsts if second is first else _get_content(second)
    is_alike = type(value) is type(first) or _are_parallel_lists(value, first)
    if parts is None or firsts is None or seconds is None or not is_alike:
        varies = firsts is None and second is not _INVALID and not _is_equal(first, second)
        return varies or _is_equal(value, first)
    if parts.keys() != firsts.keys():
        return firsts.keys() != seconds.keys()
    seen[id(value), id(first)] = value, first
    return all(
        _matches(parts[key], part, seconds.get(key, part), seen) or _is_from_factory(key, value, first)
        for key, part in firsts.items()
        if parts[key] is not part
    )


def _get_content(value: Any) -> Mapping[Any, Any] | None:
    """Return everything that a handler can read from a container or an object, or None for a single value."""
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, BaseModel):
        extra, private = (getattr(value, name, None) or {} for name in ("__pydantic_extra__", "__pydantic_private__"))
        return {**vars(value), **extra, **private}
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    kind: Any = type(value)
    return (getattr(value, "__dict__", None) or None) if kind.__eq__ is object.__eq__ else None


def _is_from_factory(name: str, *models: Any) -> bool:
    """Return whether a field is known to hold a default in each model. Two random values can be equal by chance."""
    return all(
        isinstance(model, BaseModel)
        and name in type(model).model_fields
        and type(model).model_fields[name].default_factory is not None
        and name not in model.model_fields_set
        and isinstance(vars(model)[name], _SCALARS)
        for model in models
    )


def _is_equal(one: Any, other: Any) -> bool:
    try:
        return one is other or bool(one == other)
    except Exception:  # arrays compare element by element
        return False
