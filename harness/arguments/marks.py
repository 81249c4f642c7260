"""Carry the facts about an argument that its JSON cannot express, such as the fields that its sender did not set.

Arguments are written in full, so stored digests keep matching and earlier releases can run the message. The *marks*
travel beside them: in the third part of the body, or in a callback's options. Within a process, they are attached to
the written value, so that they follow it through Celery.
"""

import copy
import json
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any, Literal, TypedDict

#: The key of the marks in a message's body and in a signature's options.
MARKS = "harness_marks"
#: The keys and indexes that lead to a part of a written value.
Path = list[Any]
_PATH_LISTS: tuple[Literal["generated", "decimals"], ...] = ("generated", "decimals")
_WHITESPACE = " \t\n\r"
_MAX_DEPTH = 200


class Marks(TypedDict, total=False):
    """The marks of one value. Even if they are empty, they say that the sender set all other fields on purpose.

    Attributes:
        unset: The fields of this model that the sender did not set.
        checksums: A checksum of each value in `unset` but None. A field that has changed since counts as set.
            Without this key, as in an attachment, the values are not compared.
        parts: The marks of its fields or items, by name, key or index.
        aliases: The aliases of the fields in `unset` and `parts`.
        generated: The values that a `default_factory` added to the sender's dictionary. The digest ignores them.
        decimals: The strings that were a `Decimal`, if pydantic would read any as another kind of number.
    """

    unset: list[str]
    checksums: dict[str, int]
    parts: dict[str, Marks]
    aliases: dict[str, str]
    generated: list[Path]
    decimals: list[Path]


class _Marked:
    marks: Marks

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return mark(copy.deepcopy(plain(self), memo), self.marks)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the plain value, because the reader may not have this class."""
        value = plain(self)
        return type(value), (value,)


class MarkedDict(_Marked, dict[Any, Any]):
    """A written dictionary with its marks."""


class MarkedList(_Marked, list[Any]):
    """A written list with its marks."""


_MARKED_TYPES = frozenset((MarkedDict, MarkedList))


# One value


def mark(written: Any, marks: Marks | None) -> Any:
    """Return a written value with `marks` attached. Only a container can have any."""
    if marks is None or not isinstance(written, dict | list | tuple):
        return written
    marked = MarkedDict(written) if isinstance(written, dict) else MarkedList(written)
    marked.marks = marks
    return marked


def get_marks(value: Any) -> Marks | None:
    """Return the marks that are attached to a value, if any."""
    return value.marks if isinstance(value, _Marked) else None


def plain(value: Any) -> Any:
    """Return a value without its marks."""
    if type(value) is MarkedDict:
        return dict(value)
    return list(value) if type(value) is MarkedList else value


def parse(received: Any) -> Marks | None:
    """Return the marks that another process wrote, or None if they are malformed."""
    return received if _is_valid(received, _MAX_DEPTH) else None


def _is_valid(marks: Any, levels: int) -> bool:
    if not levels or not isinstance(marks, dict):
        return False
    for name, value in marks.items():
        match name:
            case "unset":
                is_valid = _is_list_of(str, value)
            case "checksums":
                is_valid = isinstance(value, dict)
            case "parts":
                is_valid = isinstance(value, dict) and all(map(_is_valid, value.values(), repeat(levels - 1)))
            case "aliases":
                is_valid = isinstance(value, dict) and _is_list_of(str, list(value.values()))
            case _:
                is_valid = name not in _PATH_LISTS or _is_list_of(list, value)
        if not is_valid:
            return False
    return True


def _is_list_of(kind: type, value: Any) -> bool:
    return isinstance(value, list) and all(map(isinstance, value, repeat(kind)))


def change_at(value: Any, paths: Sequence[Path], change: Callable[[Any, Any], object]) -> Any:
    """Return a plain copy of `value` after calling `change(container, key)` for each path that it has."""
    value = plain(value)
    with suppress(RecursionError):
        value = copy.deepcopy(value) if paths else value
        for path in paths:
            with suppress(LookupError, TypeError, ValueError, ArithmeticError):
                container = value
                for key in path[:-1]:
                    container = container[key]
                change(container, path[-1])
    return value


def without_generated(value: Any) -> Any:
    """Return the plain value without the parts that differ each time the same dictionary is sent."""
    return change_at(value, (get_marks(value) or {}).get("generated", ()), dict.pop)


# Lists of values


def join(values: Iterable[Any]) -> Any:
    """Return a list of the plain values, which has all their marks."""
    values = list(values)
    parts = {index: marks for index, value in enumerate(values) if (marks := get_marks(value)) is not None}
    if not parts:
        return values
    joined: Marks = {"parts": {str(index): marks for index, marks in parts.items()}}
    for name in _PATH_LISTS:
        if paths := [[index, *path] for index, marks in parts.items() for path in marks.get(name, ())]:
            joined[name] = paths
    return mark([plain(value) for value in values], joined)


def split(joined: Any) -> list[Any]:
    """Undo `join`."""
    parts = (get_marks(joined) or {}).get("parts", {})
    return [mark(value, parts.get(str(index))) for index, value in enumerate(joined)]


# Calls


def has_marks(args: Any, kwargs: Any) -> bool:
    """Return whether any argument of a call is marked."""
    is_call = isinstance(args, list | tuple) and isinstance(kwargs, dict)
    return is_call and not _MARKED_TYPES.isdisjoint(map(type, (*args, *kwargs.values())))


def map_call(convert: Callable[[Any], Any], args: Any, kwargs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Apply `convert` to each argument."""
    return tuple(map(convert, args)), {name: convert(value) for name, value in kwargs.items()}


def by_place(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Map each position and keyword to its argument. Positions count from the end, because Celery prepends results."""
    return {**{str(index): value for index, value in enumerate(args, -len(args))}, **kwargs}


def detach(args: Any, kwargs: Any) -> tuple[Any, Any, dict[str, Marks]]:
    """Return the plain arguments, and the marks of each place."""
    if not has_marks(args, kwargs):
        return args, kwargs, {}
    places = {place: value.marks for place, value in by_place(args, kwargs).items() if isinstance(value, _Marked)}
    return *map_call(plain, args, kwargs), places


def attach(args: Any, kwargs: Any, carrier: Any) -> tuple[Any, Any]:
    """Mark the arguments that have no marks yet. `carrier` is the third part of a body, or a signature's options."""
    places = carrier.get(MARKS) if isinstance(carrier, dict) else None
    if not (isinstance(places, dict) and isinstance(args, list | tuple) and isinstance(kwargs, dict)):
        return args, kwargs

    def one(place: str, value: Any) -> Any:
        return value if isinstance(value, _Marked) else mark(value, parse(places.get(place)))

    positional = [one(place, value) for place, value in by_place(args, {}).items()]
    return positional, {name: one(name, value) for name, value in kwargs.items()}


def pack(args: Any, kwargs: Any, carrier: Any) -> tuple[Any, Any, Any]:
    """Return the plain arguments, and a copy of `carrier` that holds their marks and no others."""
    args, kwargs, places = detach(args, kwargs)
    if places:
        return args, kwargs, {**(carrier or {}), MARKS: places}
    if isinstance(carrier, dict):
        carrier = {name: value for name, value in carrier.items() if name != MARKS}
    return args, kwargs, carrier


# Stored JSON


def write_trailer(marks: Marks | None) -> bytes:
    """Encode marks as whitespace, two bits in each character, to append to a JSON document.

    A fence has one column for a result, and earlier releases pass on whatever JSON they find there.
    """
    data = zlib.compress(json.dumps(marks).encode()) if marks else b""
    return "".join(_WHITESPACE[byte >> shift & 3] for byte in data for shift in (6, 4, 2, 0)).encode()


def read_trailer(document: bytes) -> Marks | None:
    """Decode the marks that follow a JSON document, if any."""
    digits = document[len(document.rstrip()) :].translate(bytes.maketrans(_WHITESPACE.encode(), b"0123"))
    try:
        return parse(json.loads(zlib.decompress(int(digits, 4).to_bytes(len(digits) // 4))))
    except ValueError, OverflowError, zlib.error:
        return None
