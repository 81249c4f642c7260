"""Carry JSON objects that look like kombu's type markers through a message unchanged.

kombu decodes every `{"__type__": …, "__value__": …}` as a Python value and fails on unknown types. It has no escape
syntax, so importing this module registers one more marker, which decodes to such an object.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, get_args

from kombu.utils import json

from harness.arguments import marks

_MARKER = "harness.literal"
_KEYS = ("__type__", "__value__")


class _Literal:
    """Placeholder: kombu registers a decoder only together with a type."""


json.register_type(_Literal, _MARKER, vars, lambda pair: dict(zip(_KEYS, pair, strict=True)))


def escape_markers(value: Any, *, keep_valid: bool = False) -> Any:
    """Return a copy of `value` that kombu's JSON serializer round-trips.

    Args:
        value: Decoded JSON.
        keep_valid: Leave markers that kombu can decode, because the sender may have used kombu.
    """
    if found := marks.get_marks(value):
        return marks.mark(escape_markers(marks.plain(value), keep_valid=keep_valid), found)
    if isinstance(value, list | tuple):
        return [escape_markers(item, keep_valid=keep_valid) for item in value]
    if not isinstance(value, dict):
        return value
    escaped = {key: escape_markers(item, keep_valid=keep_valid) for key, item in value.items()}
    if escaped.keys() != set(_KEYS) or (keep_valid and _is_valid(escaped)):
        return escaped
    return {"__type__": _MARKER, "__value__": [escaped[key] for key in _KEYS]}


def _is_valid(marker: dict[str, Any]) -> bool:
    try:
        json.loads(json.dumps(marker))
    except Exception:  # applications register their own decoders
        return False
    return True


def dumps(value: Any) -> str:
    """Encode a value with kombu's JSON serializer, so that `loads` returns it even if it looks like a marker."""
    text = str(json.dumps(value))
    return str(json.dumps(escape_markers(value))) if '"__type__"' in text else text


def loads(data: bytes) -> Any:
    """Decode kombu's JSON. A marker that it cannot decode, as earlier releases stored them, stays a dictionary."""
    return json.loads(data, object_hook=_decode_leniently)


def _decode_leniently(value: dict[str, Any]) -> Any:
    try:
        return json.object_hook(value)
    except Exception:  # applications register their own decoders
        return value


@cache
def _may_match_iterator(kind: Any) -> bool:
    """kombu only passes a registered type to `isinstance`, so it may also be a tuple, a union or a protocol."""
    if parts := kind if isinstance(kind, tuple) else get_args(kind):
        return any(map(_may_match_iterator, parts))
    try:
        return issubclass(kind, Iterator) or issubclass(Iterator, kind)
    except TypeError:
        return True


def would_exhaust(value: Any) -> bool:
    """Return whether encoding `value` would read an iterator, for which the application has registered an encoder."""
    kinds = tuple(filter(_may_match_iterator, json._encoders))
    seen: set[int] = set()
    todo = [value] if kinds else []
    for each in todo:
        if isinstance(each, Iterator) and isinstance(each, kinds):
            return True
        if isinstance(each, dict | list | tuple) and id(each) not in seen:
            seen.add(id(each))
            todo += each.values() if isinstance(each, dict) else each
    return False
