"""Convert arguments to and from JSON according to their annotations.

Producers use `write_marked` and workers use `readable`. A written value reads back equal, and every process writes
equal values identically, which the argument digest relies on.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple
from uuid import UUID

import pydantic
from pydantic_core import to_jsonable_python

from harness.arguments import edits, marks, models
from harness.arguments.hints import find_schemas
from harness.arguments.message import is_json
from harness.arguments.parts import Column, get_parts, list_written_names, walk
from harness.core import levels

Adapter = pydantic.TypeAdapter[Any]
_CACHED_ADAPTERS = 1024
_SORT_ENCODER = json.JSONEncoder(sort_keys=True, default=repr)
_KOMBU_TYPES = (bytes, date, time, Decimal, UUID)
#: The core schemas of fields, unions, and validators that could return anything, as that of `Attached` does.
_MAY_NEED_MARKS = ("model", "dataclass", "union", "function-plain")
#: Those of functions that may write other attributes of a value than its fields.
_SERIALIZERS = ("function-plain", "function-wrap")
#: Those under which validation leaves an iterator unread.
_PASS_ITERATORS = ("any", "generator")
_VALIDATORS = ("function-before", "function-after", "function-wrap", "function-plain")
#: Serialization modes in order of preference: plain JSON or kombu's typed JSON,
#: each with field aliases and then with field names.
_MODES: tuple[tuple[Literal["json", "python"], bool], ...] = (
    ("json", True),
    ("json", False),
    ("python", True),
    ("python", False),
)


class _Dump(NamedTuple):
    """A written value, and the value that a worker reads from it. `is_identical` spares any closer comparison."""

    written: Any
    received: Any
    is_identical: bool


def write(adapter: Adapter, value: Any, *, exclude_defaults: bool = False) -> Any:
    """Serialize `value`. Return it unchanged if it is already JSON or would not survive the round trip.

    Stored keys and IDs derive from this form, so it must not change.
    """
    if is_json(value):
        return value
    try:
        given = _validate(adapter, value)
    except Exception:  # the worker or the serializer reports invalid values
        return value
    dump = _dump(adapter, given, exclude_defaults=exclude_defaults)
    return value if dump is None else dump.written


def write_exactly(adapter: Adapter, value: Any) -> Any:
    """Like `write_marked`, for an argument: what `==` ignores must survive the round trip too."""
    return write_marked(adapter, value, is_exact=_may_hide_differences(adapter))


def write_marked(adapter: Adapter, value: Any, *, is_exact: bool = False) -> Any:
    """Like `write`, but attach the value's marks, and omit unset fields if the model would reject their defaults."""
    if marks.get_marks(value) or is_json(value):  # writing a value again would set all its fields
        return value
    try:
        given = _validate(adapter, value)
    except Exception:  # as in `write`
        return value
    column = Column.of(given)
    if _has_schema(adapter, _PASS_ITERATORS) and column.holds(Iterator) and _has_iterator(given):
        return value  # only the message's serializer may exhaust it
    if dump := _dump(adapter, given, column):
        if is_exact and not dump.is_identical and not _has_same_fields(given, dump.received):
            return value
        found = _find_marks(value, given, column, dump) if _has_schema(adapter, _MAY_NEED_MARKS) else {}
        return marks.mark(dump.written, found or None)
    return _write_reduced(adapter, value, given, column, is_exact=is_exact)


def _write_reduced(adapter: Adapter, value: Any, given: Any, column: Column, *, is_exact: bool) -> Any:
    """Write `given`, the validated `value`, without the defaults that its model rejects. Return `value` on failure."""
    with suppress(Exception):  # the value may be impossible to copy
        if models.find_unset(given) and (
            dump := models.dump_reduced(given, partial(_dump, adapter, exclude_unset=True))
        ):
            if is_exact and not _has_same_fields(given, dump.received):
                return value
            # A dictionary that kombu can send keeps the form whose digest earlier releases store, unless a factory or
            # a validator has filled a default. Only the dump has that data, whether or not it counts for the digest.
            if _is_kombu_json(value) and not any(models.find_generated(value, given, dump.written)):
                return value
            return marks.mark(dump.written, _find_marks(value, given, column, dump))
    return value


def fill_defaults(adapter: Adapter, value: Any) -> Any:
    """Write a JSON value that lacks a field with a `default_factory`, which would otherwise run for each attempt."""
    if type(value) in (dict, list, tuple) and has_factories(adapter) and is_json(value):
        with suppress(Exception):  # the worker reports invalid values
            given = _validate(adapter, edits.copy_arguments([value], {})[0][0])
            if (dump := _dump(adapter, given, column := Column.of(given))) is not None:
                found = _find_marks(value, given, column, dump)
                if "generated" in found or models.has_unset_factory(given):
                    return marks.mark(dump.written, found)
            elif models.has_unset_factory(given):
                return _write_reduced(adapter, value, given, column, is_exact=False)
    return value


@lru_cache(_CACHED_ADAPTERS)
def has_factories(adapter: Adapter) -> bool:
    """Return whether the hint has a `default_factory` whose value may vary."""
    defaults = find_schemas(adapter.core_schema, "default")
    return any(each.get("default_factory") not in (None, *models.CONSTANT_FACTORIES) for each in defaults)


def _validate(adapter: Adapter, value: Any) -> Any:
    given = edits.validate(adapter, value)
    if isinstance(value, set | frozenset) and isinstance(given, list | tuple):
        return type(given)(sorted(given, key=_sort_key))
    return given


def _dump(adapter: Adapter, given: Any, column: Column | None = None, **exclusions: bool) -> _Dump | None:
    """Serialize a validated value in the first mode that survives the round trip, if any does."""
    column = column or Column.of(given)
    for mode, by_alias in _MODES:
        options: dict[str, Any] = {"by_alias": by_alias, "round_trip": True, "warnings": "error", **exclusions}
        with suppress(Exception):  # including errors from the type's own serializers
            dumped = adapter.dump_python(given, mode=mode, **options)
            if mode == "python":
                dumped = _to_kombu_json(dumped)
            elif _has_schema(adapter, _SERIALIZERS) or any(map(_may_write_set, column.kinds)):
                dumped = _sort_sets(given, dumped)
            received = _read_back(adapter, dumped)
            is_identical = _is_identical(column, received)
            if is_identical or _is_same(received, given):
                return _Dump(dumped, received, is_identical)
    return None


@lru_cache(_CACHED_ADAPTERS)
def _may_write_set(kind: type) -> bool:
    """Return whether an instance could be written with the items of a set, other than one among its parts."""
    if hasattr(kind, "__pydantic_decorators__") and kind.__pydantic_decorators__.model_serializers:
        return True  # such a function may write any attribute
    if is_dataclass(kind):
        return issubclass(kind, Iterable)
    return not (kind in levels.BUILTINS or issubclass(kind, (Enum, pydantic.BaseModel)))


def _read_back(adapter: Adapter, dumped: Any) -> Any:
    """Return what a worker would read."""
    if not edits.may_edit(adapter):
        with suppress(pydantic.ValidationError):  # otherwise `readable` returns its input, to be validated alike
            return adapter.validate_python(dumped)
    return edits.validate(adapter, readable(adapter, dumped))


@lru_cache(_CACHED_ADAPTERS)
def _has_schema(adapter: Adapter, kinds: tuple[str, ...]) -> bool:
    return any(find_schemas(adapter.core_schema, *kinds))


@lru_cache(_CACHED_ADAPTERS)
def _may_hide_differences(adapter: Adapter) -> bool:
    """Return whether the hint has a class whose instances `_is_same` may accept although they differ."""
    classes = [found["cls"] for found in find_schemas(adapter.core_schema, "model")]
    is_special = any(cls.__eq__ is not pydantic.BaseModel.__eq__ or cls.__private_attributes__ for cls in classes)
    return is_special or any(find_schemas(adapter.core_schema, "dataclass"))


@lru_cache(_CACHED_ADAPTERS)
def may_change(adapter: Adapter) -> bool:
    """Return whether the hint has a validator, a secret or a field that JSON leaves out."""
    has_excluded = any(field.get("serialization_exclude") for field in find_schemas(adapter.core_schema, "model-field"))
    return has_excluded or _may_hide_differences(adapter) or _has_schema(adapter, _VALIDATORS)


def _has_iterator(value: Any) -> bool:
    """Return whether the value is or holds an iterator, which can be serialized only once."""
    with suppress(RecursionError):  # the value is cyclic
        return any(isinstance(part, Iterator) for _, part in walk(value))
    return False


def _find_marks(passed: Any, given: Any, column: Column, dump: _Dump) -> marks.Marks:
    """Return the marks of the caller's value `passed`, which validates to `given`."""
    found: marks.Marks = {}
    with suppress(Exception):  # the application's factories, comparisons and serializers may raise anything
        found |= models.mark_unset(column, dump.received)
        if models.has_factories(column) and (generated := list(models.find_generated(passed, given, dump.written))):
            found["generated"] = generated
        if not dump.is_identical and models.has_lost_decimals(column, [dump.received]):
            found["decimals"] = list(models.find_decimals(given, dump.written))
    return found


def _is_kombu_json(value: Any) -> bool:
    if isinstance(value, dict):
        return is_json(list(value)) and all(map(_is_kombu_json, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_kombu_json, value))
    return isinstance(value, _KOMBU_TYPES) or is_json(value)


def restore_decimals(adapter: Adapter, value: Any) -> Any:
    """Convert the strings that are marked as decimals, unless the receiver's hint does not read them as numbers."""

    def convert(container: Any, key: Any) -> None:
        container[key] = Decimal(str(container[key]))

    if paths := (marks.get_marks(value) or {}).get("decimals"):
        restored = marks.change_at(value, paths, convert)
        with suppress(pydantic.ValidationError):
            if edits.validate(adapter, restored) == edits.validate(adapter, marks.plain(value)):
                return restored
    return value


def readable(adapter: Adapter, value: Any) -> Any:
    """Parse `value` in JSON mode if Python mode rejects it. Otherwise return it unchanged.

    Strict types accept a string for a datetime or UUID only in JSON mode. Field names are accepted as well as aliases.
    """
    try:
        edits.validate(adapter, value)
        return value
    except pydantic.ValidationError:
        pass
    try:
        return adapter.validate_json(json.dumps(value), by_name=True)
    except ValueError, TypeError, RecursionError:
        return value


def typed(adapter: Adapter, value: Any) -> Any:
    """Convert a JSON value to its annotated type, such as a datetime. Invalid and plain JSON values are kept."""
    try:
        given = edits.validate(adapter, readable(adapter, value))
    except Exception:
        return value
    return value if is_json(given) else given


def rewrite(adapter: Adapter, value: Any) -> Any:
    """Normalize a received value to the form that `write` produces."""
    return write(adapter, typed(adapter, value))


def rewrite_thawed(adapter: Adapter, value: Any) -> Any:
    """Like `rewrite`, for a value that no message has carried. A message would turn each mapping into a `dict`."""
    return rewrite(adapter, _thaw(value))


def _thaw(value: Any, levels_left: int = 20) -> Any:
    if levels_left and isinstance(value, Mapping):
        return {key: _thaw(part, levels_left - 1) for key, part in value.items()}
    if levels_left and type(value) in (list, tuple):
        return type(value)(_thaw(part, levels_left - 1) for part in value)
    return value


def rewrite_as_sent(adapter: Adapter, value: Any) -> Any:
    """Normalize a received value to the form that a producer sends."""
    return write_marked(adapter, typed(adapter, value))


def rewrite_without_defaults(adapter: Adapter, value: Any) -> Any:
    """Like `rewrite`, but omit model fields that have their default, as other producers may."""
    return write(adapter, typed(adapter, value), exclude_defaults=True)


def rewrite_without_factories(adapter: Adapter, value: Any) -> Any:
    """Omit the unset fields that this process would fill alike, as 0.8.0 did for a model that rejects a default."""
    with suppress(Exception):  # the value may be impossible to copy
        if (found := marks.get_marks(value)) and not _dump(adapter, given := typed(adapter, value)):
            models.restore_unset(given, found)
            if dump := models.dump_reduced(given, partial(_dump, adapter, exclude_unset=True), keeps_factories=False):
                return marks.without_generated(marks.mark(dump.written, found))
    return value


def _is_same(one: Any, other: Any) -> bool:
    """Compare values, treating tuples as lists, NaN as equal to itself, and plain objects by their attributes."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other, strict=False))
    if type(one) is not type(other):
        return False  # a Decimal and a float can be equal now and diverge later
    if isinstance(one, Mapping):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    try:
        if one == other:
            return True
    except Exception:  # arrays compare element by element
        pass
    if isinstance(one, float):
        return one != one and other != other
    inside, others = ((getattr(x, "__dict__", None), getattr(x, "__pydantic_extra__", None)) for x in (one, other))
    return bool(inside[0]) and _is_same(inside, others)


def is_unchanged(sent: Any, received: Any) -> bool:
    """Return whether `received` is the same as `sent`, also in what their own `==` ignores."""
    return _is_identical(Column.of(sent), received) or (_is_same(received, sent) and _has_same_fields(sent, received))


def _is_identical(sent: Column, received: Any) -> bool:
    try:
        return sent.is_identical([received])
    except Exception:  # arrays compare element by element
        return False


def _has_same_fields(sent: Any, received: Any) -> bool:
    """Compare every field and private attribute inside two values that `_is_same` has accepted."""
    todo = [(sent, received)]
    opened: set[tuple[int, int]] = set()  # a validator may link a model to its parent or its neighbour
    for mine, theirs in todo:
        if (id(mine), id(theirs)) in opened:
            continue
        if type(mine) is type(theirs) is list and _is_identical(Column.of(mine), theirs):
            continue
        if is_dataclass(theirs) and _has_new_attribute(mine, theirs):
            return False
        parts, others = get_state(mine), get_state(theirs)
        if parts.keys() != others.keys():
            return False
        if parts:
            opened.add((id(mine), id(theirs)))
            todo += [(part, others[key]) for key, part in parts.items()]
        elif not _is_same_leaf(mine, theirs):
            return False
    return True


def _is_same_leaf(sent: Any, received: Any) -> bool:
    """Compare two values that have no parts."""
    # An object without a value, such as a lock or a client, belongs to its process.
    has_value = isinstance(sent, Enum) or any("__eq__" in vars(base) for base in type(sent).__mro__[:-1])
    is_local = type(received) is type(sent) and not has_value
    return is_local or _is_same(sent, received) or (sent == received) is True


def _has_new_attribute(sent: Any, received: Any) -> bool:
    """Return whether `__post_init__` has given an attribute that is no field another plain value, such as a new ID."""
    attributes = getattr(received, "__dict__", {})
    names = attributes.keys() - received.__dataclass_fields__.keys()
    plain = (name for name in names if isinstance(attributes[name], (str, int, float, *_KOMBU_TYPES)))
    return any(not _is_same(getattr(sent, name, None), attributes[name]) for name in plain)


def get_state(value: Any) -> dict[str, Any]:
    """Return the parts of a value, including excluded fields and private attributes."""
    if isinstance(value, pydantic.BaseModel):
        fields = {name: vars(value).get(name) for name in type(value).model_fields}
        return fields | (value.model_extra or {}) | (getattr(value, "__pydantic_private__", None) or {})
    return get_parts(value)


def _to_kombu_json(value: Any) -> Any:
    """Convert `value` to JSON, keeping the types that kombu's encoder preserves."""
    if isinstance(value, _KOMBU_TYPES):
        return value
    if isinstance(value, dict):
        return {_key(key): _to_kombu_json(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_to_kombu_json(part) for part in value]
    if isinstance(value, set | frozenset):
        return sorted((_to_kombu_json(part) for part in value), key=_sort_key)
    return to_jsonable_python(value)


def _key(key: Any) -> str:
    """Convert a dictionary key to a string, as JSON does."""
    plain = to_jsonable_python(key)
    return plain if isinstance(plain, str) else json.dumps(plain)


def _sort_sets(value: Any, written: Any) -> Any:
    """Sort the lists in `written` that came from sets, whose order differs between processes."""
    if not _has_order(written):
        return written
    value = value.root if isinstance(value, pydantic.RootModel) else value
    if isinstance(written, dict):
        inside = _parts(value, written)
        return {key: _sort_sets(part, item) for part, (key, item) in zip(inside, written.items(), strict=True)}
    if isinstance(written, list | tuple) and isinstance(value, Collection) and len(value) == len(written):
        items = list(map(_sort_sets, value, written, strict=False))
        return sorted(items, key=_sort_key) if isinstance(value, AbstractSet) else items
    return written


def _has_order(written: Any) -> bool:
    """Return whether a written value is or holds a list of several items."""
    if type(written) is dict:
        return any(map(_has_order, written.values()))
    return type(written) is list and (len(written) > 1 or any(map(_has_order, written)))


def _parts(value: Any, written: dict[Any, Any]) -> Iterable[Any]:
    """Return the part of `value` that corresponds to each key of `written`."""
    if isinstance(value, Mapping) and len(value) == len(written):
        return value.values()
    kind: type = type(value)
    names = list_written_names(kind)
    return [getattr(value, names.get(key, str(key)), None) for key in written]


def _sort_key(value: object) -> str:
    return _SORT_ENCODER.encode(value)
