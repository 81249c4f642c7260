"""Find the fields that keep an argument from being sent, for the error's message."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

import pydantic

from harness.arguments import edits
from harness.arguments.message import is_json
from harness.arguments.serialization import Adapter, get_state, is_unchanged, readable
from harness.arguments.validation import Signature

_MAX_FIELDS = 5


def list_changed_fields(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
    """Return the first places, such as `order.lines.0.token`, at which a worker would get another value."""
    found: list[str] = []
    for name, value in signature.by_name(args, kwargs).items():
        if name in signature.adapters and not is_json(value):
            with suppress(Exception):  # the application's validators and serializers may raise anything
                paths = islice(_find_changes(signature.adapters[name], value), _MAX_FIELDS)
                found += (".".join(map(str, (name, *path))) for path in paths)
    return found[:_MAX_FIELDS]


def _find_changes(adapter: Adapter, value: Any) -> Iterator[tuple[Any, ...]]:
    sent = edits.validate(adapter, value)
    written = adapter.dump_python(sent, mode="json", by_alias=True, round_trip=True, warnings=False)
    try:
        received = edits.validate(adapter, readable(adapter, written))
    except pydantic.ValidationError as error:
        yield from (each["loc"] for each in error.errors())
    else:
        yield from _compare(sent, received, ())


def _compare(sent: Any, received: Any, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the innermost paths at which two values differ."""
    if is_unchanged(sent, received):
        return
    mine, theirs = get_state(sent), get_state(received)
    is_inside = False
    for key, part in mine.items():
        for found in _compare(part, theirs[key], (*path, key)) if key in theirs else [(*path, key)]:
            is_inside = True
            yield found
    if not is_inside:
        yield path
