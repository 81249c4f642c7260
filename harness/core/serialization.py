"""An argument as JSON, as pydantic writes the type that the handler declares for it, and back.

`write` is for the sender, `readable` for the worker. What is written reads back to an equal value, and equal values are
written alike by every process: the digest of a job's arguments depends on that.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from datetime import date, time
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import pydantic
from pydantic_core import to_jsonable_python

#: Accept field names as well as aliases. Before pydantic 2.11, only a model's `populate_by_name` allows that.
_BY_NAME: dict[str, Any] = {"by_name": True} if "validate_by_name" in pydantic.ConfigDict.__annotations__ else {}
Adapter = pydantic.TypeAdapter[Any]
_MARKED = (bytes, date, time, Decimal, UUID)
#: Ways to write a value, the usual one first: as JSON, or with objects that Celery's JSON marks; with the aliases of a
#: model's fields, or with their names.
_WAYS: tuple[tuple[Literal["json", "python"], bool], ...] = (
    ("json", True),
    ("json", False),
    ("python", True),
    ("python", False),
)


def is_json(value: object) -> bool:
    """Can plain JSON hold it as it is?"""
    try:
        json.dumps(value)
    except Exception:  # another type, a cycle, too deep, too long a number
        return False
    return True


def write(adapter: Adapter, value: Any, *, exclude_defaults: bool = False) -> Any:
    """`value` as a message carries it. Itself if it is JSON, or if what is written would not read back as equal."""
    if is_json(value):
        return value
    try:
        given = adapter.validate_python(value)
        if isinstance(value, set | frozenset) and isinstance(given, list | tuple):
            given = type(given)(sorted(given, key=_text))
    except Exception:  # it does not fit: the worker says so, or the serialiser
        return value
    for mode, by_alias in _WAYS:
        try:
            made = adapter.dump_python(
                given,
                mode=mode,
                by_alias=by_alias,
                exclude_defaults=exclude_defaults,
                round_trip=True,
                warnings="error",
            )
            made = _in_order(given, made) if mode == "json" else _marked(made)
            if _is_same(adapter.validate_python(readable(adapter, made)), given):
                return made
        except Exception:  # also what the type's own functions raise
            continue
    return value


def readable(adapter: Adapter, value: Any) -> Any:
    """`value` as pydantic takes it: itself, or what it reads of it as JSON, else itself.

    A strict type takes a text for a time or a UUID only there. Fields of a model may have their own names, too.
    """
    try:
        adapter.validate_python(value)
        return value
    except pydantic.ValidationError:
        pass
    try:
        return adapter.validate_json(json.dumps(value), **_BY_NAME)
    except (ValueError, TypeError, RecursionError):
        return value


def typed(adapter: Adapter, value: Any) -> Any:
    """`value` as the handler gets it, if that is no JSON; else `value`."""
    try:
        given = adapter.validate_python(readable(adapter, value))
    except Exception:
        return value
    return value if is_json(given) else given


def rewrite(adapter: Adapter, value: Any) -> Any:
    """`value`, which may have come in a message, as `write` writes it."""
    return write(adapter, typed(adapter, value))


def rewrite_briefly(adapter: Adapter, value: Any) -> Any:
    """The same without the fields of models that have their defaults, as others may write it."""
    return write(adapter, typed(adapter, value), exclude_defaults=True)


def _is_same(one: Any, other: Any) -> bool:
    """Are they equal? As in JSON, a tuple is a list. NaN is NaN, and an object without `__eq__` is what is in it."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    if type(one) is not type(other):
        return False  # a Decimal that came back as a float is equal, and another amount soon
    if isinstance(one, Mapping):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    try:
        if one == other:
            return True
    except Exception:  # arrays have no single answer
        pass
    if isinstance(one, float):
        return one != one and other != other
    inside, others = ((getattr(x, "__dict__", None), getattr(x, "__pydantic_extra__", None)) for x in (one, other))
    return bool(inside[0]) and _is_same(inside, others)


def _marked(value: Any) -> Any:
    """`value` as JSON, with the objects for which Celery's JSON has marks: a worker reads them as what they were."""
    if isinstance(value, _MARKED):
        return value
    if isinstance(value, dict):
        return {_key(key): _marked(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_marked(part) for part in value]
    if isinstance(value, set | frozenset):
        return sorted((_marked(part) for part in value), key=_text)
    return to_jsonable_python(value)


def _key(key: Any) -> str:
    """As JSON has it, where all keys are texts."""
    plain = to_jsonable_python(key)
    return plain if isinstance(plain, str) else json.dumps(plain)


def _in_order(value: Any, written: Any) -> Any:
    """`written` with what was a set in `value` sorted: two processes go through equal sets in different orders."""
    value = value.root if isinstance(value, pydantic.RootModel) else value
    if isinstance(written, dict):
        inside = _parts(value, written)
        return {key: _in_order(part, item) for part, (key, item) in zip(inside, written.items(), strict=True)}
    if isinstance(written, list | tuple) and isinstance(value, Collection) and len(value) == len(written):
        items = list(map(_in_order, value, written))
        return sorted(items, key=_text) if isinstance(value, AbstractSet) else items
    return written


def _parts(value: Any, written: dict[Any, Any]) -> Iterable[Any]:
    """What of `value` stands under each key of `written`."""
    if isinstance(value, Mapping) and len(value) == len(written):
        return value.values()
    fields = getattr(type(value), "__pydantic_fields__", {})
    names = {field.serialization_alias or name: name for name, field in fields.items()}
    return [getattr(value, names.get(key, str(key)), None) for key in written]


def _text(value: object) -> str:
    return json.dumps(value, sort_keys=True, default=repr)
