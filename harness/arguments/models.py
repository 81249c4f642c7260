"""Inspect the pydantic models inside a value: which fields are unset, and which values were generated."""

import copy
import logging
import re
from collections import deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import lru_cache
from itertools import accumulate, compress, count, pairwise, repeat, starmap
from operator import contains
from typing import Any, Literal, get_origin

from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from harness.arguments.marks import Marks, Path
from harness.arguments.parts import (
    Column,
    Group,
    Mappings,
    Records,
    Sequences,
    Serialized,
    checksum,
    get_fields,
    get_kept_marks,
    get_parts,
    keep_marks,
    read_class,
    walk,
)

#: A model's class, and the name of one of its fields.
_Field = tuple[type[BaseModel], str]
_PASSED_CONTAINERS = (dict, list, tuple, Mapping)
_MARKED = (BaseModel, Serialized)
_NO_MARKS = Marks()
#: Stands for the checksum of a field that the sender has set.
_SET = -1
#: These return the same value in every process.
CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, Decimal)
#: Seconds by which a Unix time from a factory may differ from the present, as a deadline does.
_CLOCK_MARGIN = 400 * 86_400
_DATE_OR_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d")


def _unwrap(value: Any) -> Any:
    """Return the content of a root model, which has no level of its own in JSON."""
    return _unwrap(value.root) if isinstance(value, RootModel) else value


# Unset fields


def find_unset(value: Any) -> Marks:
    """Return the marks that name the unset fields of every model in `value`. A cyclic value has none."""
    return mark_unset(Column.of(value), None)


def mark_unset(sent: Column, received: Any) -> Marks:
    """Like `find_unset`, with a record of the unset values as a worker reads them. Validation may convert a default."""
    try:
        return _mark_column(sent, [received])[0].copy()
    except RecursionError:
        return {}


def _mark_column(column: Column, received: list[Any]) -> list[Marks]:
    """Return the marks of each value. Equal marks are mostly one object, so that their IDs can be compared."""
    found = [_NO_MARKS] * len(column.values)
    for group in column.groups:
        theirs = group.select(received)
        if issubclass(group.kind, Serialized):
            marks = list(map(get_kept_marks, group.values))
        elif isinstance(group, Records):
            marks = _add_own_marks(group, theirs, _mark_fields(group, theirs))
        else:
            marks = _add_own_marks(group, theirs, _mark_items(group, theirs))
        if len(marks) == len(found):
            return marks
        for row, each in zip(group.rows, marks, strict=True):
            found[row] = each
    return found


def _add_own_marks(group: Group, received: list[Any], inner: list[Marks]) -> list[Marks]:
    """Return the marks of each value, given those that it has on account of its fields or items."""
    if issubclass(group.kind, RootModel):
        return [each.get("parts", {}).get("root", _NO_MARKS) for each in inner]
    if issubclass(group.kind, BaseModel):
        return _mark_models(group, received, inner)
    return inner


def _mark_fields(group: Records, received: list[Any]) -> list[Marks]:
    fields = {name: _mark_column(*pair) for name, pair in group.pair(received, _MARKED).items()}
    if not any(map(any, fields.values())):
        return [_NO_MARKS] * len(received)
    shapes = zip(*(map(id, marks) for marks in fields.values()), strict=True)
    return _build_distinct(shapes, lambda row: _join((name, marks[row]) for name, marks in fields.items()))


def _mark_items(group: Sequences | Mappings, received: list[Any]) -> list[Marks]:
    items = _mark_column(group.items, group.list_items(received)) if group.items.holds(_MARKED) else []
    if not any(items):
        return [_NO_MARKS] * len(received)
    spans = list(starmap(slice, pairwise(accumulate(group.sizes, initial=0))))
    keys = group.list_keys()
    ids = tuple(map(id, items))
    layouts = zip(keys, map(ids.__getitem__, spans), strict=True)
    return _build_distinct(layouts, lambda row: _join(zip(keys[row], items[spans[row]], strict=True)))


def _join(pairs: Iterable[tuple[Any, Marks]]) -> Marks:
    parts = {str(key): marks for key, marks in pairs if marks}
    return {"parts": parts} if parts else _NO_MARKS


def _mark_models(group: Group, received: list[Any], inner: list[Marks]) -> list[Marks]:
    """Add the unset fields of each model to the marks of its parts."""
    fields = read_class(group.kind)
    fields_sets = list(map(getattr, group.values, repeat("__pydantic_fields_set__"), repeat(fields.names)))
    ever_unset = [name for name in fields.names if not all(map(contains, fields_sets, repeat(name)))]
    if not ever_unset and not fields.aliases:
        return inner
    is_compared = all(issubclass(kind, BaseModel) for kind in set(map(type, received)))
    contents = group.list_contents(received)
    checksums = {name: _list_checksums(name, fields_sets, contents) for name in ever_unset}

    def build(row: int) -> Marks:
        marks = inner[row].copy()
        unset = {name: column[row] for name, column in checksums.items() if column[row] != _SET}
        if unset:
            marks["unset"] = list(unset)
        parts = marks.get("parts", ())
        if aliases := {name: alias for name, alias in fields.aliases.items() if name in unset or name in parts}:
            marks["aliases"] = aliases
        if unset and is_compared and None not in unset.values():
            marks["checksums"] = {name: each for name, each in unset.items() if each}
        return marks

    return _build_distinct(zip(map(id, inner), *checksums.values(), strict=True), build)


def _list_checksums(name: str, fields_sets: list[Container[str]], contents: list[dict[str, Any]]) -> list[int | None]:
    """Return the checksum of one field in each model, or `_SET`. A default is usually one object in all of them."""
    checksums: list[int | None] = []
    last_value = None
    last_checksum = _try_checksum(None)
    for fields_set, content in zip(fields_sets, contents, strict=True):
        if name in fields_set:
            checksums.append(_SET)
            continue
        value = content.get(name)
        if value is not last_value:
            last_value = value
            last_checksum = _try_checksum(value)
        checksums.append(last_checksum)
    return checksums


def _build_distinct(shapes: Iterable[Hashable], build: Callable[[int], Marks]) -> list[Marks]:
    """Return the marks of each row, calling `build` for only one of the rows that have the same shape."""
    first_rows: dict[Hashable, int] = {}
    rows = list(map(first_rows.setdefault, shapes, count()))
    built = {row: build(row) for row in first_rows.values()}
    return list(map(built.__getitem__, rows))


def _try_checksum(value: Any) -> int | None:
    try:
        return checksum(value)
    except Exception:  # a value may be cyclic, and its `__str__` may raise anything
        return None


def restore_unset(value: Any, marks: Marks) -> None:
    """Unset the marked fields in a validated value. They keep the sender's values."""
    value = _unwrap(value)
    if isinstance(value, Serialized) and marks:
        keep_marks(value, marks)
    if "unset" in marks and _has_fields_set(value):
        value.model_fields_set.difference_update(
            [name for name in marks["unset"] if _is_still_unset(value, name, marks)]
        )
    if parts := marks.get("parts"):
        for key, part in get_parts(value).items():
            if key in parts:
                restore_unset(part, parts[key])


def _is_still_unset(model: BaseModel, name: str, marks: Marks) -> bool:
    """Return whether a field's mark holds. Code may have edited the JSON, or passed it on to another model."""
    field = model.__pydantic_fields__.get(name)
    if field is not None and field.is_required():
        return False
    if "checksums" not in marks:
        return True
    value = vars(model).get(name, (model.model_extra or {}).get(name))
    try:
        is_unchanged = checksum(value) == marks["checksums"].get(name, 0)
        return is_unchanged or (field is not None and bool(value == field.default))
    except Exception:  # the value may be cyclic, or an array
        return True


def _has_fields_set(value: Any) -> bool:
    """Return whether this is a model that knows its set fields. A SQLModel row from a query may not."""
    return isinstance(value, BaseModel) and hasattr(value, "__pydantic_fields_set__")


def list_explicit_defaults(value: Any) -> list[tuple[str, ...]]:
    """Return the paths of the fields that were set to their default, which JSON cannot tell from unset ones."""
    return sorted(
        (*path, name)
        for path, model in walk(value)
        if _has_fields_set(model)
        for name, field in type(model).model_fields.items()
        if name in model.model_fields_set and not _is_tag(field) and _has_default(model, name)
    )


def list_serialized_marks(value: Any) -> list[tuple[tuple[str, ...], Marks]]:
    """Return the path and the marks of each attachment that has unset fields."""
    found = ((path, find_unset(part)) for path, part in walk(value) if isinstance(part, Serialized))
    return sorted((path, marks) for path, marks in found if marks)


def _has_default(model: BaseModel, name: str) -> bool:
    try:
        return bool(vars(model)[name] == type(model).model_fields[name].get_default(call_default_factory=True))
    except Exception:  # the factory needs the other fields, or the value is an array
        return False


def _is_tag(field: FieldInfo) -> bool:
    """Return whether a field has one possible value, which identifies its model in a union."""
    hint: Any = field.annotation
    return get_origin(hint) is Literal and len(hint.__args__) == 1


def dump_reduced[T](value: Any, dump: Callable[[Any], T | None], *, keeps_factories: bool = True) -> T | None:
    """Dump `value` without unset None, or else without any unset default. The values of factories stay if they can.

    Args:
        dump: Serializes a copy with `exclude_unset`. Returns None if a worker could not read the result.
        keeps_factories: If false, a value that its factory returns again counts as a default.
    """
    for is_omitted in (_is_none, _has_default):
        factories = _list_omitted_factories(value, is_omitted) if keeps_factories else []
        if factories and (dumped := dump(_keep_unless(value, is_omitted, factories))):
            return dumped
        if dumped := dump(_keep_unless(value, is_omitted, [])):
            kept: list[_Field] = []
            for field in factories:
                if fuller := dump(_keep_unless(value, is_omitted, [*kept, field])):
                    kept.append(field)
                    dumped = fuller
                else:
                    _warn_of_omitted_factory(field[0].__name__, field[1])
            return dumped
    return None


def _is_none(model: BaseModel, name: str) -> bool:
    return vars(model).get(name) is None


def _list_omitted_factories(value: Any, is_omitted: Callable[[BaseModel, str], bool]) -> list[_Field]:
    """Return the omitted fields whose factory may return something else in a worker, as a context variable does."""
    found = (
        (type(model), name)
        for _, model in walk(value)
        if _has_fields_set(model)
        for name, field in type(model).model_fields.items()
        if field.default_factory not in (None, *CONSTANT_FACTORIES)
        and name not in model.model_fields_set
        and is_omitted(model, name)
    )
    return list(dict.fromkeys(found))


@lru_cache
def _warn_of_omitted_factory(model: str, name: str) -> None:
    logging.getLogger("harness").warning(
        "%s.%s is not sent, because the model rejects the value of its default_factory. The worker calls the factory "
        "again. To send the value, have the factory return one that is valid and of the annotated type.",
        model,
        name,
    )


def _keep_unless(value: Any, is_omitted: Callable[[BaseModel, str], bool], kept: list[_Field]) -> Any:
    value = copy.deepcopy(value)
    for _, model in walk(value):
        if _has_fields_set(model):
            for name, field in type(model).model_fields.items():
                if _is_tag(field) or (type(model), name) in kept or not is_omitted(model, name):
                    model.model_fields_set.add(name)
    return value


# Generated values


def has_unset_factory(value: Any) -> bool:
    """Return whether a model in `value` has a field from a factory that may return something else in a worker."""
    return bool(_list_omitted_factories(value, lambda model, name: True))


def has_factories(column: Column) -> bool:
    """Return whether a field in these values may have a `default_factory`. If not, `find_generated` finds nothing."""
    fields = [field for kind in column.kinds for field in get_fields(kind).values()]
    return column.is_unknown or any(callable(field.default_factory) for field in fields)


def find_generated(passed: Any, valid: Any, written: Any) -> Iterator[Path]:
    """Yield the paths in `written` of the values that would differ if `passed` were validated again.

    The values of a model that the sender built are the sender's own, so only dictionaries have any.
    """
    if not isinstance(written, (dict, list)) or not isinstance(passed, _PASSED_CONTAINERS):
        return
    valid = _unwrap(valid)
    if isinstance(passed, Mapping) and isinstance(written, dict) and get_fields(valid):
        yield from _find_generated_fields(passed, valid, written)
    elif isinstance(valid, Mapping | list | tuple | deque) and len(passed) == len(valid) == len(written):
        kinds = set(map(type, passed.values() if isinstance(passed, Mapping) else passed))
        if not any(issubclass(kind, _PASSED_CONTAINERS) for kind in kinds):
            return
        keys = list(written) if isinstance(written, dict) else range(len(written))
        for key, old, new in zip(keys, get_parts(passed).values(), get_parts(valid).values(), strict=False):
            for path in find_generated(old, new, written[key]):
                yield [key, *path]


def _find_generated_fields(passed: Mapping[str, Any], valid: Any, written: dict[str, Any]) -> Iterator[Path]:
    has_generated = False
    for name, field in get_fields(valid).items():
        names = _list_names(name, field)
        if (key := next(filter(written.__contains__, names), None)) is None:
            continue
        value = getattr(valid, name)
        if (given := next(filter(passed.__contains__, names), None)) is not None:
            for path in find_generated(passed[given], value, written[key]):
                yield [key, *path]
        elif callable(field.default_factory) and _is_omitted(name, passed, valid):
            try:
                varies = _is_time(value) or field.default_factory() != value
            except TypeError:  # the factory derives its value from the earlier fields
                varies = has_generated
            if varies:
                has_generated = True
                if isinstance(written[key], dict | list) and _has_consumed_keys(passed, valid, written):
                    _warn_of_uncompared_keys(type(valid).__name__)
                yield [key]


def _list_names(name: str, field: Any) -> list[str]:
    """Return the keys under which a dictionary may hold a field."""
    names = (getattr(field, "serialization_alias", None), getattr(field, "validation_alias", None), name)
    return [each for each in names if isinstance(each, str)]


def _has_consumed_keys(passed: Mapping[str, Any], valid: Any, written: dict[str, Any]) -> bool:
    """Return whether a validator has taken extra keys from `model_extra`. Such a key stays set, but is not sent."""
    known = valid.model_fields_set if _has_fields_set(valid) else ()
    return any(key not in written and key not in get_fields(valid) and key in passed for key in known)


@lru_cache
def _warn_of_uncompared_keys(model: str) -> None:
    logging.getLogger("harness").warning(
        "A validator of %s has moved or removed extra keys of a dictionary, so a job that differs only in those keys "
        "can be taken for a duplicate. To have them compared, pass the model instead of a dictionary.",
        model,
    )


def _is_time(value: Any) -> bool:
    """Return whether a value looks as if it came from a clock, which may not tick between two calls of its factory."""
    if isinstance(value, int | float):
        now = datetime.now(UTC).timestamp()
        return any((now - _CLOCK_MARGIN) * unit < value < (now + _CLOCK_MARGIN) * unit for unit in (1, 1e3, 1e6, 1e9))
    if isinstance(value, str):
        return bool(_DATE_OR_TIME.search(value))
    return isinstance(value, date | time)


def _is_omitted(name: str, passed: Mapping[str, Any], valid: Any) -> bool:
    if isinstance(valid, BaseModel):
        return name not in valid.model_fields_set
    return passed.keys() <= get_fields(valid).keys()  # any other key could be an alias of this field


# Decimals


def has_lost_decimals(sent: Column, received: list[Any]) -> bool:
    """Return whether a `Decimal` has become another kind of number, as one does under `float | Decimal`."""
    decimals = compress(received, map(isinstance, sent.values, repeat(Decimal)))
    if not all(map(isinstance, decimals, repeat(Decimal))):
        return True
    for group in sent.groups:
        theirs = group.select(received)
        if isinstance(group, Records):
            if any(starmap(has_lost_decimals, group.pair(theirs, Decimal).values())):
                return True
        elif group.items.holds(Decimal) and has_lost_decimals(group.items, group.list_items(theirs)):
            return True
    return False


def find_decimals(valid: Any, written: Any) -> Iterator[Path]:
    """Yield the paths of the strings in `written` that are a `Decimal` in `valid`."""
    valid = _unwrap(valid)
    if isinstance(valid, Decimal) and isinstance(written, str):
        yield []
    elif isinstance(written, dict | list):
        for key, part in _match_parts(valid, written).items():
            yield from ([key, *path] for path in find_decimals(part, written[key]))


def _match_parts(valid: Any, written: dict[str, Any] | list[Any]) -> dict[Any, Any]:
    """Map each key or index of `written` to the part of `valid` that it was written from."""
    if isinstance(valid, set | frozenset):
        items = {repr(to_jsonable_python(item, by_alias=True, round_trip=True)): item for item in valid}
        return {index: items.get(repr(item)) for index, item in enumerate(written)}
    parts = get_parts(valid)
    if fields := get_fields(valid):
        names = {getattr(field, "serialization_alias", None): name for name, field in fields.items()}
        return {key: parts.get(names.get(key, key)) for key in written if isinstance(written, dict)}
    return dict(zip(written if isinstance(written, dict) else range(len(written)), parts.values(), strict=False))
