"""Take a value apart: one container at a time with `get_parts`, or all of a class at once with a `Column`."""

import dataclasses
import marshal
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, repeat
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple, override
from uuid import UUID

from pydantic import BaseModel

from harness.arguments.marks import Marks
from harness.core import levels

type ClassInfo = type | tuple[type, ...]

_SCALARS = (str, int, float, type(None))
_COLLECTIONS = (Mapping, list, tuple, deque, set, frozenset)
_UNMARKED = levels.LEAVES - {Decimal}
_JSON_TYPES = frozenset((*_SCALARS, bool, dict, list))
#: Later versions of the format also record which objects are shared or interned.
_MARSHAL_VERSION = 2
_CACHED_CLASSES = 1024
_EMPTY_CHECKSUM = zlib.crc32(ascii("[]").encode())
#: The checksum of a longer string is not cached, which would keep the string alive.
_SHORT_TEXT = 100
_ATTRIBUTES = attrgetter("__dict__")
_PRIVATE = attrgetter("__pydantic_private__")


class Serialized:
    """A value that holds its models as JSON, and restores their unset fields when it is read."""

    #: Assigned only if there are marks.
    _marks: Marks
    __slots__ = ("_marks",)


def get_kept_marks(value: Serialized) -> Marks:
    """Return the marks that `keep_marks` has left in a value, or empty ones."""
    return getattr(value, "_marks", Marks())


def keep_marks(value: Serialized, marks: Marks) -> None:
    """Keep the marks of a value's models until it is read."""
    value._marks = marks


class ModelClass(NamedTuple):
    """The names of a model's fields, of those that are sent, and the serialization aliases by name."""

    names: list[str]
    sent: list[str]
    aliases: dict[str, str]


@lru_cache(_CACHED_CLASSES)
def read_class(kind: type[BaseModel]) -> ModelClass:
    fields = kind.model_fields
    sent = [name for name, field in fields.items() if not field.exclude]
    aliases = {name: field.serialization_alias for name, field in fields.items() if field.serialization_alias}
    return ModelClass(list(fields), sent, aliases)


def get_fields(value: Any) -> Mapping[str, Any]:
    """Return the fields of a model or dataclass, or of its class. Anything else has none."""
    return getattr(value, "__pydantic_fields__", None) or getattr(value, "__dataclass_fields__", {})


@lru_cache(_CACHED_CLASSES)
def list_written_names(kind: type) -> dict[str, str]:
    """Return the name of each field by the key under which it is written."""
    return {getattr(field, "serialization_alias", None) or name: name for name, field in get_fields(kind).items()}


def get_parts(value: Any) -> dict[str, Any]:
    """Return the sent fields or items of a value, under keys that are the same in every process."""
    if isinstance(value, BaseModel):
        held = vars(value)
        fields = {name: held[name] for name in read_class(type(value)).sent if name in held}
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


def walk(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the value and everything inside it, each after the keys that lead to it. JSON's scalars are skipped."""
    yield path, value
    for key, part in get_parts(value).items():
        if not isinstance(part, _SCALARS):
            yield from walk(part, (*path, key))


# Checksums


def checksum(value: Any) -> int:
    """Return a number that equal values share, in every process. Messages carry it, so it must not change."""
    if value is None:
        return 0
    kind = type(value)
    if kind in (list, dict) and not value:  # the usual defaults, which are all described alike
        return _EMPTY_CHECKSUM
    if kind in (int, float, bool) or (kind is str and len(value) <= _SHORT_TEXT):
        return _checksum_scalar(value)
    return zlib.crc32(ascii(_describe(value)).encode())


@lru_cache
def _checksum_scalar(scalar: float | str) -> int:
    return zlib.crc32(ascii(_describe(scalar)).encode())


def _describe(value: Any) -> str:
    """Return a text that equal values share, even if validation has turned a default of 1 into 1.0."""
    if type(value) in (UUID, datetime, date):  # what factories usually return
        return str(value)
    if isinstance(value, Enum):
        return _describe(value.value)
    if isinstance(value, int | float):
        return _describe(Decimal.from_float(value))
    if isinstance(value, Decimal):
        return f"{value:.40e}" if value else "0"
    if (parts := get_parts(value)) or isinstance(value, _COLLECTIONS):
        return str(sorted((key, checksum(part)) for key, part in parts.items()))
    text = str(value)
    # The default text holds an address, which differs in each process.
    return _describe(getattr(value, "__dict__", {})) if text == object.__repr__(value) else text


# Columns


@lru_cache(_CACHED_CLASSES)
def _has_parts(kind: type) -> bool:
    return issubclass(kind, (BaseModel, Serialized, *_COLLECTIONS)) or dataclasses.is_dataclass(kind)


class Column:
    """Many values and all their parts, arranged so that inspecting them makes no Python call for each.

    Attributes:
        groups: The values that have parts, by class.
        kinds: The classes of the values and of their parts, at any depth.
    """

    def __init__(self, values: list[Any]) -> None:
        self.values = values
        self._types = list(map(type, values))
        self.kinds = set(self._types)
        self._is_mixed = len(self.kinds) > 1
        self._leaf_kinds = {kind for kind in self.kinds if not _has_parts(kind)}
        self.groups: list[Group] = []
        for kind in self.kinds - self._leaf_kinds:
            rows = self._find_rows(kind)
            alike = _select(values, rows)
            if fields := _read_fields(kind, alike):
                self.groups.append(Records(kind, rows, alike, fields))
            elif _are_read_in_order({kind}, alike):
                self.groups.append(Sequences(kind, rows, alike))
            else:
                self.groups.append(Mappings(kind, rows, alike))
        self.kinds.update(*(group.kinds for group in self.groups))

    def _find_rows(self, kind: type) -> Sequence[int]:
        if not self._is_mixed:
            return range(len(self.values))
        return [row for row, each in enumerate(self._types) if each is kind]

    @staticmethod
    def of(value: Any) -> Column:
        """Return the column of one value. If it is cyclic or cannot be read, the column holds an unknown object."""
        try:
            return Column([value])
        except Exception:  # RecursionError, or anything from the application's containers
            return Column([_Unknown()])

    @property
    def is_unknown(self) -> bool:
        return _Unknown in self.kinds

    def holds(self, kind: ClassInfo) -> bool:
        """Return whether a value or one of its parts may be an instance of `kind`."""
        return self.is_unknown or any(issubclass(each, kind) for each in self.kinds)

    def is_identical(self, others: list[Any]) -> bool:
        """Return whether `others` have the same classes and state throughout. False may mean that it is unknown."""
        if self.groups and self.kinds <= _JSON_TYPES and _is_same_json(self.values, others):
            return True
        if self._types != list(map(type, others)):
            return False
        if not self._has_same_leaves(others):
            return False
        return all(group.is_identical(group.select(others)) for group in self.groups)

    def _has_same_leaves(self, others: list[Any]) -> bool:
        """Compare the values that have no parts."""
        if not self.groups:
            return self.values == others
        if not self._leaf_kinds:
            return True
        is_leaf = list(map(self._leaf_kinds.__contains__, self._types))
        return list(compress(self.values, is_leaf)) == list(compress(others, is_leaf))


class _Unknown:
    """Stands for a value that could not be taken apart."""


class _Group:
    """The values of a column that have one class, and their `rows` in it."""

    def __init__(self, kind: type, rows: Sequence[int], values: list[Any]) -> None:
        self.kind = kind
        self.rows = rows
        self.values = values

    def select(self, others: list[Any]) -> list[Any]:
        """Return the same rows of another column's values."""
        return _select(others, self.rows)

    def list_contents(self, others: list[Any]) -> list[dict[str, Any]]:
        """Return the parts of each of the `others`, which are usually of this class, in dictionaries to read only."""
        return _list_contents(others)

    def _has_same_private_state(self, others: list[Any]) -> bool:
        if not getattr(self.kind, "__private_attributes__", None):
            return True
        return _are_equal_builtins(list(map(_PRIVATE, self.values)), list(map(_PRIVATE, others)))


class Records(_Group):
    """Models or dataclasses whose attributes are exactly the fields that they send, with a column for each."""

    def __init__(self, kind: type, rows: Sequence[int], values: list[Any], fields: dict[str, list[Any]]) -> None:
        super().__init__(kind, rows, values)
        self.columns = {name: Column(parts) for name, parts in fields.items()}
        self.kinds = set[type]().union(*(column.kinds for column in self.columns.values()))

    @override
    def list_contents(self, others: list[Any]) -> list[dict[str, Any]]:
        if self.kind.__dictoffset__ and set(map(type, others)) == {self.kind}:
            return list(map(_ATTRIBUTES, others))
        return _list_contents(others)

    def pair(self, others: list[Any], kind: ClassInfo) -> dict[str, tuple[Column, list[Any]]]:
        """Return the column of each field that holds a `kind`, and the same field of the `others`."""
        columns = {name: column for name, column in self.columns.items() if column.holds(kind)}
        if not columns:
            return {}
        contents = self.list_contents(others)
        return {name: (column, [each.get(name) for each in contents]) for name, column in columns.items()}

    def is_identical(self, others: list[Any]) -> bool:
        fields = _read_fields(self.kind, others)
        if fields is None or not self._has_same_private_state(others):
            return False
        if not self.kind.__dictoffset__ and self.values != others:  # without a `__dict__`, only `==` can accept them
            return False
        return all(column.is_identical(fields[name]) for name, column in self.columns.items())


class Sequences(_Group):
    """Lists, tuples or sets. One column has the `items` of them all, and `sizes` the number in each."""

    def __init__(self, kind: type, rows: Sequence[int], values: list[Any]) -> None:
        super().__init__(kind, rows, values)
        _reject_cycles(values)
        self.sizes = _list_sizes(values)
        self.items = Column(_flatten(values))
        self.kinds = self.items.kinds

    def list_keys(self) -> list[range]:
        """Return the indexes of each value's items."""
        return list(map(range, self.sizes))

    def list_items(self, others: list[Any]) -> list[Any]:
        """Return the parts of `others` that correspond to `items`. A missing one is None."""
        if _are_read_in_order(set(map(type, others)), others) and self.sizes == _list_sizes(others):
            return _flatten(others)
        return _look_up(others, self.list_keys())

    def is_identical(self, others: list[Any]) -> bool:
        return self.sizes == _list_sizes(others) and self.items.is_identical(_flatten(others))


class Mappings(_Group):
    """Dictionaries, or any other values whose parts are read by key. They have `items` and `sizes` like `Sequences`."""

    def __init__(self, kind: type, rows: Sequence[int], values: list[Any]) -> None:
        super().__init__(kind, rows, values)
        _reject_cycles(values)
        self._contents = _list_contents(values)
        self.sizes = _list_sizes(self._contents)
        self.items = Column(_flatten_values(self._contents))
        self.kinds = self.items.kinds

    def list_keys(self) -> list[tuple[str, ...]]:
        """Return the keys of each value's items."""
        return list(map(tuple, self._contents))

    def list_items(self, others: list[Any]) -> list[Any]:
        """Return the parts of `others` that correspond to `items`. A missing one is None."""
        return _look_up(others, self.list_keys())

    def is_identical(self, others: list[Any]) -> bool:
        if self.kind is dict:
            keys = Column(_flatten(self.values))
            return keys.is_identical(_flatten(others)) and self._has_same_items(others)
        if issubclass(self.kind, BaseModel) and _list_fields(self.kind):
            return self._are_same_models(others)
        return False

    def _are_same_models(self, others: list[Any]) -> bool:
        """Compare models that are no `Records`, because they have extra, excluded or missing fields."""
        contents = _list_contents(others)
        if _flatten(self._contents) != _flatten(contents):
            return False
        if not self._has_same_items(contents) or not self._has_same_private_state(others):
            return False
        return _are_equal_builtins(_list_unsent(self.values, self._contents), _list_unsent(others, contents))

    def _has_same_items(self, contents: list[dict[Any, Any]]) -> bool:
        return self.sizes == _list_sizes(contents) and self.items.is_identical(_flatten_values(contents))


type Group = Records | Sequences | Mappings


def _look_up(values: list[Any], keys: Iterable[Iterable[int | str]]) -> list[Any]:
    """Return the parts that each value has under its own `keys`, in one list."""
    found = []
    for content, own_keys in zip(_list_contents(values), keys, strict=True):
        found += [content.get(str(key)) for key in own_keys]
    return found


def _is_same_json(ones: list[Any], others: list[Any]) -> bool:
    """Compare nested JSON without a walk. Unlike `==`, marshal tells 1 from 1.0 and True, and sees the keys' order."""
    try:
        return ones == others and marshal.dumps(ones, _MARSHAL_VERSION) == marshal.dumps(others, _MARSHAL_VERSION)
    except ValueError:  # it writes only built-in types, and no subclass
        return False


def _are_equal_builtins(ones: list[Any], others: list[Any]) -> bool:
    """Compare state that is not sent. The `==` of any other class may ignore a difference."""
    return levels.is_builtin(ones) and ones == others


def _list_unsent(models: list[Any], contents: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the attributes of each model that are not among its parts, such as an excluded field."""
    unsent = []
    for model, sent in zip(models, contents, strict=True):
        unsent.append({name: value for name, value in vars(model).items() if value is not sent.get(name)})
    return unsent


def _list_contents(values: list[Any]) -> list[dict[str, Any]]:
    """Return what `get_parts` returns for each value, to read only. Dictionaries with text keys are not copied."""
    kinds = set(map(type, values))
    if not any(map(_has_parts, kinds)):
        return [{}] * len(values)
    if kinds == {dict} and _collect_item_kinds(values) <= {str}:
        return values
    return list(map(get_parts, values))


@lru_cache(_CACHED_CLASSES)
def _list_fields(kind: type) -> list[str]:
    """Return the sent fields of a class that keeps them all in `__dict__` or all in slots, and otherwise none."""
    if issubclass(kind, BaseModel):
        return read_class(kind).sent
    has_both = hasattr(kind, "__slots__") and kind.__dictoffset__
    if dataclasses.is_dataclass(kind) and not has_both and not issubclass(kind, Iterable):
        return [field.name for field in dataclasses.fields(kind)]
    return []


def _read_fields(kind: type, values: list[Any]) -> dict[str, list[Any]] | None:
    """Return the values of each sent field, or None unless these instances have exactly those attributes."""
    names = _list_fields(kind)
    if not names or any(map(getattr, values, repeat("__pydantic_extra__"), repeat(None))):
        return None
    if not kind.__dictoffset__:
        return {name: list(map(getattr, values, repeat(name), repeat(None))) for name in names}
    attributes = list(map(_ATTRIBUTES, values))
    if set(map(len, attributes)) != {len(names)}:
        return None
    try:
        return {name: list(map(itemgetter(name), attributes)) for name in names}
    except KeyError:
        return None


def _are_read_in_order(kinds: set[type], values: list[Any]) -> bool:
    """Return whether the values can be read in their own order. That of a set matters if an item needs a mark."""
    if kinds <= {set, frozenset}:
        return _collect_item_kinds(values) <= _UNMARKED
    return kinds <= {list, tuple}


def _reject_cycles(values: list[Any]) -> None:
    """Raise RecursionError if a container that occurs several times is cyclic, before its items multiply."""
    if len(set(map(id, values))) < len(values):
        occurrences = Counter(map(id, values))
        repeated = {id(each): each for each in values if occurrences[id(each)] > 1}
        deque(walk(list(repeated.values())), maxlen=0)


def _collect_item_kinds(containers: list[Any]) -> set[type]:
    """Return the classes of the items, or of the keys if these are dictionaries."""
    return set(map(type, chain.from_iterable(containers)))


def _select(values: list[Any], rows: Sequence[int]) -> list[Any]:
    return values if len(rows) == len(values) else list(map(values.__getitem__, rows))


def _flatten(containers: Iterable[Iterable[Any]]) -> list[Any]:
    return list(chain.from_iterable(containers))


def _flatten_values(dictionaries: list[dict[Any, Any]]) -> list[Any]:
    return _flatten(map(dict.values, dictionaries))


def _list_sizes(containers: list[Any]) -> list[int]:
    return list(map(len, containers))
