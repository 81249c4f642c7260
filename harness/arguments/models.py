"""Inspect the pydantic models inside a value: which fields are unset, and which values were generated."""

import copy
import dataclasses
import logging
import re
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, count, islice, repeat
from operator import attrgetter
from typing import Any, Literal, NamedTuple, get_origin

from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from harness.arguments.marks import Marks, Path
from harness.core import levels

#: A model's class, and the name of one of its fields.
_Field = tuple[type[BaseModel], str]
_SCALARS = (str, int, float, type(None))
_CACHED_CLASSES = 1024
_EMPTY_CHECKSUM = zlib.crc32(ascii("[]").encode())
_NOT_DECIMALS = levels.LEAVES - {Decimal}
#: A shorter list of models is inspected faster one by one.
_MANY_MODELS = 8
_NO_MARKS = Marks()
#: These return the same value in every process.
_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, Decimal)
#: Seconds by which a Unix time from a factory may differ from the present, as a deadline does.
_CLOCK_MARGIN = 400 * 86_400
_DATE_OR_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d")


class Serialized:
    """A value that holds its models as JSON, and restores their unset fields when it is read."""

    #: Assigned only if there are marks.
    _marks: Marks
    __slots__ = ("_marks",)


class _ModelClass(NamedTuple):
    """The names of a model's fields, of those that are sent, and the serialization aliases by name."""

    names: list[str]
    sent: list[str]
    aliases: dict[str, str]


@lru_cache(_CACHED_CLASSES)
def _read_class(kind: type[BaseModel]) -> _ModelClass:
    fields = kind.model_fields
    sent = [name for name, field in fields.items() if not field.exclude]
    aliases = {name: field.serialization_alias for name, field in fields.items() if field.serialization_alias}
    return _ModelClass(list(fields), sent, aliases)


def get_parts(value: Any) -> dict[str, Any]:
    """Return the sent fields or items of a value, under keys that are the same in every process."""
    if isinstance(value, BaseModel):
        held = vars(value)
        fields = {name: held[name] for name in _read_class(type(value)).sent if name in held}
        return fields | (getattr(value, "__pydantic_extra__", None) or {})
    if isinstance(value, Mapping):
        return {str(key): part for key, part in value.items()}
    if isinstance(value, set | frozenset):
        value = sorted(value, key=_describe)
    if isinstance(value, list | tuple | deque):
        return {str(index): part for index, part in enumerate(value)}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return {}


def list_types(value: Any) -> list[type] | None:
    """Return the types in a value that consists only of models, dataclasses, enums, built-in containers and scalars."""
    return levels.list_types(value, _list_all_parts)


def _list_all_parts(kind: type, values: list[Any]) -> Iterable[Any] | None:
    if issubclass(kind, Enum):
        return [each.value for each in values]
    if kind in (set, frozenset):
        return chain.from_iterable(values)
    if hasattr(kind, "__pydantic_decorators__") and kind.__pydantic_decorators__.model_serializers:
        return None  # such a function may write any attribute
    if dataclasses.is_dataclass(kind) and not issubclass(kind, Iterable):
        return [getattr(each, field.name, None) for field in dataclasses.fields(kind) for each in values]
    if not issubclass(kind, BaseModel):
        return levels.list_builtin_parts(kind, values)
    try:
        extras: list[Any] = list(filter(None, map(attrgetter("__pydantic_extra__"), values)))
    except AttributeError:  # a SQLModel row from a query
        return None
    attributes: Iterable[Any] = map(vars, values)
    return chain.from_iterable(map(dict.values, chain(attributes, extras)))


def _describe(value: Any) -> str:
    """Return a text that equal values share, even if validation has turned a default of 1 into 1.0."""
    if isinstance(value, Enum):
        return _describe(value.value)
    if isinstance(value, int | float):
        return _describe(Decimal.from_float(value))
    if isinstance(value, Decimal):
        return f"{value:.40e}" if value else "0"
    if (parts := get_parts(value)) or isinstance(value, Mapping | list | tuple | deque | set | frozenset):
        return str(sorted((key, _checksum(part)) for key, part in parts.items()))
    text = str(value)
    # The default text holds an address, which differs in each process.
    return _describe(getattr(value, "__dict__", {})) if text == object.__repr__(value) else text


def _checksum(value: Any) -> int:
    if value is None:
        return 0
    if type(value) in (list, dict) and not value:  # the usual defaults, which are all described alike
        return _EMPTY_CHECKSUM
    if type(value) in (int, float, bool):
        return _checksum_number(value)
    return zlib.crc32(ascii(_describe(value)).encode())


@lru_cache
def _checksum_number(number: float) -> int:
    return zlib.crc32(ascii(_describe(number)).encode())


def walk(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the value and everything inside it, each after the keys that lead to it. JSON's scalars are skipped."""
    yield path, value
    for key, part in get_parts(value).items():
        if not isinstance(part, _SCALARS):
            yield from walk(part, (*path, key))


def _unwrap(value: Any) -> Any:
    """Return the content of a root model, which has no level of its own in JSON."""
    return _unwrap(value.root) if isinstance(value, RootModel) else value


# Unset fields


def find_unset(value: Any) -> Marks:
    """Return the marks that name the unset fields of every model in `value`. A cyclic value has none."""
    try:
        return _find_unset(value)
    except RecursionError:
        return {}


def find_few_unset(value: Any, max_models: int) -> Marks | None:
    """Like `find_unset`, but return None as soon as more than `max_models` have unset fields."""
    counter = count(1)

    def count_model() -> None:
        if next(counter) > max_models:
            raise OverflowError

    try:
        return _find_unset(value, count_model)
    except OverflowError:
        return None
    except RecursionError:
        return {}


def _is_plain(value: Any) -> bool:
    """Return whether a value has only built-in containers and scalars. This is much faster than a `walk`."""
    if type(value) not in (dict, list, tuple):
        return type(value) in levels.LEAVES
    items = value.values() if type(value) is dict else value
    return levels.LEAVES.issuperset(map(type, items)) or all(map(_is_plain, items))


def _find_unset(value: Any, count_model: Callable[[], None] = lambda: None) -> Marks:
    if _is_plain(value):
        return {}
    value = _unwrap(value)
    if isinstance(value, Serialized):
        return getattr(value, "_marks", Marks())
    if type(value) is list and len(value) >= _MANY_MODELS and (types := list_types(value)):  # so it has no cycle
        has_models = any(issubclass(kind, BaseModel) for kind in set(types))
        return _find_unset_in_lists([value], count_model)[0].copy() if has_models else {}
    parts = {}
    for key, part in get_parts(value).items():
        if type(part) not in levels.LEAVES and (found := _find_unset(part, count_model)):
            parts[key] = found
    marks: Marks = {"parts": parts} if parts else {}
    if _has_fields_set(value):
        marks |= _find_own_unset(value, parts)
        if "unset" in marks:
            count_model()
    return marks


def _find_unset_in_all(values: list[Any], count_model: Callable[[], None]) -> list[Marks]:
    """Return the marks of each value, working on all the values of a class at once. Equal marks are one object."""
    found = [_NO_MARKS] * len(values)
    types = list(map(type, values))
    for kind in set(types) - levels.LEAVES:
        indexes = list(compress(count(), map({kind}.__contains__, types)))
        alike = list(map(values.__getitem__, indexes))
        if kind is list:
            marks = _find_unset_in_lists(alike, count_model)
        elif _sends_its_attributes(kind) and all(map(hasattr, alike, repeat("__pydantic_fields_set__"))):
            marks = _find_unset_in_models(alike, count_model)
        elif kind in (set, frozenset) and levels.LEAVES.issuperset(map(type, chain.from_iterable(alike))):
            continue
        else:
            marks = [_find_unset(each, count_model) or _NO_MARKS for each in alike]
        for index, each in zip(indexes, marks, strict=True):
            found[index] = each
    return found


def _find_unset_in_lists(lists: list[list[Any]], count_model: Callable[[], None]) -> list[Marks]:
    inner = _find_unset_in_all(list(chain.from_iterable(lists)), count_model)
    if not any(inner):
        return [_NO_MARKS] * len(lists)
    remaining = iter(inner)
    known: dict[tuple[int, ...], Marks] = {}
    found = []
    for size in map(len, lists):
        items = list(islice(remaining, size))
        if (shape := tuple(map(id, items))) not in known:
            parts = {str(index): each for index, each in enumerate(items) if each}
            known[shape] = {"parts": parts} if parts else _NO_MARKS
        found.append(known[shape])
    return found


def _find_unset_in_models(models: list[BaseModel], count_model: Callable[[], None]) -> list[Marks]:
    kind: type = type(models[0])
    contents = list(map(vars, models))
    columns = {}
    for name in _read_class(kind).sent:
        if any(column := _find_unset_in_all(list(map(dict.get, contents, repeat(name))), count_model)):
            columns[name] = column
    fields_sets = map(tuple, map(attrgetter("__pydantic_fields_set__"), models))
    shapes = zip(fields_sets, *(map(id, column) for column in columns.values()), strict=True)
    known: dict[tuple[Any, ...], Marks] = {}
    found = []
    for index, shape in enumerate(shapes):
        if (marks := known.get(shape)) is None:
            parts = {name: column[index] for name, column in columns.items() if column[index]}
            marks = known[shape] = Marks(parts=parts) if parts else Marks()
            marks |= _find_own_unset(models[index], parts)
        if "unset" in marks:
            count_model()
        found.append(marks)
    return found


def _find_own_unset(model: BaseModel, parts: dict[str, Marks]) -> Marks:
    """Return the marks of a model's own fields. `parts` has those of their values."""
    kind: type = type(model)
    fields = _read_class(kind)
    fields_set = model.model_fields_set
    marks: Marks = {}
    if unset := [name for name in fields.names if name not in fields_set]:
        marks["unset"] = unset
    if aliases := {name: alias for name, alias in fields.aliases.items() if name in unset or name in parts}:
        marks["aliases"] = aliases
    return marks


def add_checksums(received: Any, marks: Marks) -> Marks:
    """Return the marks with a record of the unset values as a worker reads them. Validation may convert a default."""
    return _add_checksums_to_all([received], marks)[0]


def _add_checksums_to_all(values: list[Any], marks: Marks) -> list[Marks]:
    """Return `marks` with the checksums of each value. Values whose checksums agree share one object."""
    is_uniform = all(map(_sends_its_attributes, set(map(type, values))))
    values = values if is_uniform else list(map(_unwrap, values))
    contents = list(map(vars if is_uniform else get_parts, values))
    parts = _add_checksums_to_parts(contents, marks["parts"]) if marks.get("parts") else [None] * len(values)
    unset = marks.get("unset", ())
    known: dict[tuple[Any, int], Marks] = {}
    found = []
    for value, content, inner in zip(values, contents, parts, strict=True):
        is_compared = unset and (is_uniform or isinstance(value, BaseModel))  # an attachment cannot be edited
        checksums = _list_checksums(content, unset) if is_compared else None
        if (shape := (checksums, id(inner))) not in known:
            known[shape] = marks.copy()
            if checksums is not None:
                known[shape]["checksums"] = {name: each for name, each in zip(unset, checksums, strict=True) if each}
            if inner:
                known[shape]["parts"] = inner
        found.append(known[shape])
    return found


def _add_checksums_to_parts(contents: Sequence[Mapping[str, Any]], parts: dict[str, Marks]) -> list[dict[str, Marks]]:
    """Return `parts` with the checksums of each of the `contents`. Parts that share their marks are read together."""
    alike = defaultdict(list)
    for key, marks in parts.items():
        alike[id(marks)].append(key)
    order: list[str] = []
    found: list[Marks] = []
    for keys in alike.values():
        order += keys
        found += _add_checksums_to_all([content.get(key) for key in keys for content in contents], parts[keys[0]])
    known: dict[tuple[int, ...], dict[str, Marks]] = {}
    results = []
    for index in range(len(contents)):
        own = found[index :: len(contents)]
        if (shape := tuple(map(id, own))) not in known:
            known[shape] = parts | dict(zip(order, own, strict=True))
        results.append(known[shape])
    return results


def _list_checksums(content: Mapping[str, Any], names: Iterable[str]) -> tuple[int, ...] | None:
    try:
        return tuple(map(_checksum, map(content.get, names)))
    except Exception:  # a value may be cyclic, and its `__str__` may raise anything
        return None


@lru_cache(_CACHED_CLASSES)
def _sends_its_attributes(kind: type) -> bool:
    """Return whether the parts of a class's instances are exactly their fields."""
    if not issubclass(kind, BaseModel) or issubclass(kind, RootModel):
        return False
    fields = _read_class(kind)
    return fields.sent == fields.names and kind.model_config.get("extra") != "allow"


def restore_unset(value: Any, marks: Marks) -> None:
    """Unset the marked fields in a validated value. They keep the sender's values."""
    value = _unwrap(value)
    if isinstance(value, Serialized) and marks:
        value._marks = marks
    if _has_fields_set(value):
        value.model_fields_set.difference_update(
            name for name in marks.get("unset", ()) if _is_still_unset(value, name, marks)
        )
    if parts := marks.get("parts"):
        for key, part in get_parts(value).items():
            if key in parts:
                restore_unset(part, parts[key])


def _is_still_unset(model: BaseModel, name: str, marks: Marks) -> bool:
    """Return whether a field's mark holds. Code may have edited the JSON, or passed it on to another model."""
    field = type(model).model_fields.get(name)
    if field is not None and field.is_required():
        return False
    if "checksums" not in marks:
        return True
    value = vars(model).get(name, (model.model_extra or {}).get(name))
    with suppress(Exception):  # the value may be cyclic, or an array
        is_unchanged = _checksum(value) == marks["checksums"].get(name, 0)
        return is_unchanged or (field is not None and bool(value == field.default))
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
        if field.default_factory not in (None, *_CONSTANT_FACTORIES)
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


def find_generated(passed: Any, valid: Any, written: Any) -> Iterator[Path]:
    """Yield the paths in `written` of the values that would differ if `passed` were validated again.

    The values of a model that the sender built are the sender's own, so only dictionaries have any.
    """
    valid = _unwrap(valid)
    if not isinstance(passed, Mapping | list | tuple) or not isinstance(written, dict | list):
        return
    if isinstance(passed, Mapping) and isinstance(written, dict) and _get_fields(valid):
        yield from _find_generated_fields(passed, valid, written)
    elif isinstance(valid, Mapping | list | tuple | deque) and len(passed) == len(valid) == len(written):
        kinds = set(map(type, passed.values() if isinstance(passed, Mapping) else passed))
        if not any(issubclass(kind, Mapping | list | tuple) for kind in kinds):
            return
        keys = list(written) if isinstance(written, dict) else range(len(written))
        for key, old, new in zip(keys, get_parts(passed).values(), get_parts(valid).values(), strict=False):
            yield from ([key, *path] for path in find_generated(old, new, written[key]))


def _find_generated_fields(passed: Mapping[str, Any], valid: Any, written: dict[str, Any]) -> Iterator[Path]:
    has_generated = False
    for name, field in _get_fields(valid).items():
        aliases = (getattr(field, kind, None) for kind in ("serialization_alias", "validation_alias"))
        names = [each for each in (*aliases, name) if isinstance(each, str)]
        if (key := next((each for each in names if each in written), None)) is None:
            continue
        value = getattr(valid, name)
        if given := [passed[each] for each in names if each in passed]:
            yield from ([key, *path] for path in find_generated(given[0], value, written[key]))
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


def _has_consumed_keys(passed: Mapping[str, Any], valid: Any, written: dict[str, Any]) -> bool:
    """Return whether a validator has taken extra keys from `model_extra`. Such a key stays set, but is not sent."""
    known = valid.model_fields_set if _has_fields_set(valid) else ()
    return any(key not in written and key not in _get_fields(valid) and key in passed for key in known)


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
    return passed.keys() <= _get_fields(valid).keys()  # any other key could be an alias of this field


def _get_fields(value: Any) -> Mapping[str, Any]:
    if isinstance(value, BaseModel):
        return type(value).model_fields
    return getattr(value, "__pydantic_fields__", None) or getattr(value, "__dataclass_fields__", {})


# Decimals


def has_lost_decimals(sent: Any, received: Any) -> bool:
    """Return whether a `Decimal` has become another kind of number, as one does under `float | Decimal`."""
    types = list_types(sent)
    if types is not None and (Decimal not in types or types == list_types(received)):
        return False
    if not _has_decimal(sent):
        return False
    paths = {path for path, part in walk(sent) if isinstance(part, Decimal)}
    return bool(paths) and not paths <= {path for path, part in walk(received) if isinstance(part, Decimal)}


def _has_decimal(value: Any) -> bool:
    """Return whether a `walk` would find a `Decimal`. This is much faster, since it builds no paths."""
    if isinstance(value, Decimal):
        return True
    parts = value if type(value) in (list, tuple) else get_parts(value).values()
    return not _NOT_DECIMALS.issuperset(map(type, parts)) and any(
        _has_decimal(part) for part in parts if type(part) not in _NOT_DECIMALS
    )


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
    if fields := _get_fields(valid):
        names = {getattr(field, "serialization_alias", None): name for name, field in fields.items()}
        return {key: parts.get(names.get(key, key)) for key in written if isinstance(written, dict)}
    return dict(zip(written if isinstance(written, dict) else range(len(written)), parts.values(), strict=False))
