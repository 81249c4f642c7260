"""Keep a value away from the validators that would edit it in place.

pydantic hands a validator the very dictionary that it was given. Senders, relays and workers all validate, so an edit
such as `data["amount"] *= 100` would add up unless each of them used a copy.
"""

import copy
import dataclasses
from collections import UserDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from operator import is_not
from typing import Any

from pydantic import BaseModel, TypeAdapter

from harness.core import marks

#: The key in the metadata of one of our own schemas that says whether its validator may edit its input.
MAY_EDIT = "harness_may_edit"
_CACHED_ADAPTERS = 1024
_SCALARS = frozenset((str, int, float, bool, type(None)))
_SEQUENCES = (list, tuple, deque)
_MAPPINGS = (dict, Mapping)  # the first is much faster to test for
_PAIRED = (dict, list, tuple, deque, UserDict)
#: The validators that implement types such as `Sequence`, `Path` and `HttpUrl` edit nothing.
_BUILT_IN_MODULES = (
    "harness.core.hints",
    "pydantic.networks",
    "pydantic.types",
    "pydantic._internal._generate_schema",
    "pydantic._internal._validators",
)


# Hints


@lru_cache(_CACHED_ADAPTERS)
def may_edit(adapter: TypeAdapter[Any]) -> bool:
    """Return whether validation shows a container of its input to the application's code."""
    if not getattr(adapter, "pydantic_complete", True):  # its schema is built on first use
        return True
    schemas = list(_list_schemas(adapter.core_schema))
    return any(map(_shows_input, schemas)) or (any(map(_shows_output, schemas)) and any(map(_keeps_input, schemas)))


@lru_cache(_CACHED_ADAPTERS)
def has_validators(adapter: TypeAdapter[Any]) -> bool:
    """Return whether validation runs the application's code, which may also edit a model that is validated again."""
    return any(_shows_input(schema) or _shows_output(schema) for schema in _list_schemas(adapter.core_schema))


def _list_schemas(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        skipped: tuple[str, ...] = ()
        if isinstance(schema.get("type"), str):  # otherwise these are a model's fields, which may have any name
            yield schema
            skipped = ("default", "metadata", "serialization", "computed_fields")
        schema = [part for key, part in schema.items() if key not in skipped]
    for part in schema if isinstance(schema, list | tuple) else ():
        yield from _list_schemas(part)


def _shows_input(schema: dict[str, Any]) -> bool:
    if schema["type"] in ("function-before", "function-wrap", "function-plain"):
        return bool((schema.get("metadata") or {}).get(MAY_EDIT, not _is_built_in(schema)))
    return bool(schema.get("custom_init")) or callable(schema.get("discriminator"))


def _shows_output(schema: dict[str, Any]) -> bool:
    return not _is_built_in(schema) if schema["type"] == "function-after" else bool(schema.get("post_init"))


def _keeps_input(schema: dict[str, Any]) -> bool:
    """Return whether the validated value can share a container with the input."""
    if schema["type"] == "is-instance":
        return isinstance(schema["cls"], type) and issubclass(schema["cls"], dict | list | set)
    extras = schema.get("extra_behavior") or (schema.get("config") or {}).get("extra_fields_behavior")
    is_bare = schema["type"] in ("dict", "list") and schema.keys().isdisjoint(("values_schema", "items_schema"))
    return is_bare or extras == "allow" or schema["type"] == "any"


def _is_built_in(schema: dict[str, Any]) -> bool:
    function = schema["function"]["function"]
    return getattr(getattr(function, "func", function), "__module__", None) in _BUILT_IN_MODULES


# Copies


def copy_input(adapter: TypeAdapter[Any], value: Any) -> Any:
    """Return the value to pass to `adapter`: a copy if its validators could edit it."""
    return copy_containers(value) if may_edit(adapter) else value


def copy_validated(adapter: TypeAdapter[Any], value: Any) -> Any:
    """Like `copy_input`, but also copy models and dataclasses, on which validators run again."""
    copies: dict[int, Any] = {}

    def copy_model(model: Any) -> Any:
        # A row of a SQLModel table is not validated, and would share its state with its copy.
        if not is_model(model) or getattr(model, "model_config", {}).get("table"):
            return model
        if id(model) not in copies:
            copies[id(model)] = copied = copy.copy(model)
            with suppress(TypeError):  # it has slots
                vars(copied).update(_copy(vars(model), copy_model))
        return copies[id(model)]

    return copy_containers(value, copy_model) if has_validators(adapter) else value


def is_model(value: Any) -> bool:
    """Return whether a value is an instance of a model or a dataclass."""
    return isinstance(value, BaseModel) or dataclasses.is_dataclass(type(value))


def copy_containers(value: Any, copy_other: Callable[[Any], Any] = lambda other: other) -> Any:
    """Copy the containers of `value`. One that occurs twice gets two copies, as it does in JSON."""
    try:
        return _copy(value, copy_other)
    except RecursionError:  # the value is cyclic
        return value


def _copy(value: Any, copy_other: Callable[[Any], Any]) -> Any:
    kind = type(value)
    if kind is dict:
        return {key: part if type(part) in _SCALARS else _copy(part, copy_other) for key, part in value.items()}
    if kind is list or kind is tuple:
        return kind([part if type(part) in _SCALARS else _copy(part, copy_other) for part in value])
    if kind is marks.MarkedDict or kind is marks.MarkedList:
        return marks.mark(_copy(marks.plain(value), copy_other), value.marks)
    # A copy of a Celery signature would lose its app.
    if isinstance(value, dict | list | set | deque | UserDict) and not hasattr(kind, "apply_async"):
        return _copy_keeping_class(value, copy_other)
    return copy_other(value)


def _copy_keeping_class(value: Any, copy_other: Callable[[Any], Any]) -> Any:
    try:
        copied = copy.copy(value)
        if copied is value:
            return value
        if isinstance(copied, UserDict):
            copied.data = _copy(value.data, copy_other)
        elif isinstance(copied, dict):
            dict.update(copied, {key: _copy(part, copy_other) for key, part in dict.items(value)})
        elif isinstance(copied, list | deque):
            copied.clear()
            copied.extend(_copy(list(value), copy_other))
    except RecursionError:
        raise
    except Exception:  # the class is immutable, or cannot be copied
        return value
    return copied


class Origins:
    """The caller's container for each container of a copy. Build it before the copy is edited."""

    def __init__(self, original: Any, copied: Any) -> None:
        self._copies: list[Any] = []
        self._originals: dict[int, Any] = {}
        self._add(original, copied)

    def _add(self, original: Any, copied: Any) -> None:
        if original is copied or not isinstance(copied, _PAIRED):
            return
        self._copies.append(copied)
        self._originals[id(copied)] = original
        if not isinstance(copied, _SEQUENCES):
            original, copied = original.values(), copied.values()
        for part, copied_part in zip(original, copied, strict=False):
            if part is not copied_part:
                self._add(part, copied_part)

    def apply_edits(self) -> None:
        """Edit the caller's dictionaries and lists as their copies were edited."""
        find = self._originals.get
        for copied in self._copies:
            original = self._originals[id(copied)]
            if isinstance(copied, list):
                items = [find(id(part), part) for part in copied]
                if len(items) != len(original) or any(map(is_not, items, original)):
                    original[:] = items
            elif isinstance(copied, _MAPPINGS):
                for key in original.keys() - copied.keys():
                    original.pop(key, None)
                for key, part in copied.items():
                    own = find(id(part), part)
                    if key not in original or original[key] is not own:
                        original[key] = own


def is_extended(before: Any, after: Any) -> bool:
    """Return whether a value's copy differs at most in keys that were missing or None."""
    if before is after or before is None:
        return True
    if isinstance(before, dict) and isinstance(after, dict):
        return before.keys() <= after.keys() and all(map(is_extended, before.values(), map(after.get, before)))
    if isinstance(before, _SEQUENCES) and isinstance(after, _SEQUENCES):
        return len(before) == len(after) and all(map(is_extended, before, after))
    return not is_edited(before, after)


def is_edited(before: Any, after: Any) -> bool:
    """Return whether a value's copy has other content now. Models are compared only by their class."""
    if before is after:
        return False
    try:
        if isinstance(before, _SEQUENCES) and isinstance(after, _SEQUENCES):
            return len(before) != len(after) or any(map(is_edited, before, after))
        if isinstance(before, _MAPPINGS) and isinstance(after, _MAPPINGS):
            return set(before) != set(after) or any(map(is_edited, before.values(), map(after.__getitem__, before)))
        return type(before) is not type(after) or not (is_model(before) or before == after)
    except Exception:  # arrays compare element by element
        return True
