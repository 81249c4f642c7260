"""Undo the edits that validators make to their input, if the edited input would no longer give the same result.

A sender validates the dictionary that it is about to send, and a worker validates it again. `setdefault("tenant", …)`
gives the same result both times, so it stays in the message, and in its digest. `data["amount"] *= 100` does not, so
it is undone, and only the worker applies it.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import pydantic

from harness.arguments import marks
from harness.arguments.hints import find_schemas
from harness.arguments.parts import get_parts

_SCALARS = frozenset((str, int, float, bool, type(None)))
_CACHED_ADAPTERS = _CACHED_CLASSES = 1024
#: The attributes with which a class decides how it is copied.
_COPYING = ("__copy__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__getnewargs__")


class _Rejection(NamedTuple):
    """A failed validation, and its input as the validators left it."""

    error: type[Exception]
    value: Any


@lru_cache(_CACHED_ADAPTERS)
def may_edit(adapter: pydantic.TypeAdapter[Any]) -> bool:
    """Return whether validation can hand one of the caller's dictionaries or lists to the application's code."""

    def find(*kinds: str) -> list[dict[str, Any]]:
        return list(find_schemas(adapter.core_schema, *kinds))

    def has_validator(*kinds: str) -> bool:
        return any(_is_application_code(each["function"]) for each in find(*kinds))

    classes = find("model", "dataclass")
    if has_validator("function-before", "function-wrap") or any(each.get("custom_init") for each in classes):
        return True
    if has_validator("function-plain") or any(callable(each["discriminator"]) for each in find("tagged-union")):
        return True
    # Later code sees pydantic's own containers, except under `Any`.
    return bool(find("any")) and (has_validator("function-after") or any(each.get("post_init") for each in classes))


def _is_application_code(function: Any) -> bool:
    """Return whether the function of a core schema is a validator, and not one of pydantic's or of ours."""
    if not isinstance(function, dict):  # a serializer
        return False
    validator = getattr(function["function"], "func", function["function"])
    module = str(getattr(validator, "__module__", ""))
    # pydantic wraps a `@validator` or `@root_validator` of its first version in a function of its own.
    return not module.startswith(("pydantic.", "harness.")) or module.endswith("_v1")


def validate(adapter: pydantic.TypeAdapter[Any], value: Any) -> Any:
    """Validate a value that will be validated again."""
    return run(adapter.validate_python, value) if may_edit(adapter) else adapter.validate_python(value)


def run[T](check: Callable[[Any], T], value: Any) -> T:
    """Return `check(value)`, and leave `value` such that checking it again gives the same."""
    edits = _Edits(check, value)
    try:
        result = check(value)
    except Exception:
        edits.undo(None)
        raise
    return edits.undo(result)


class _Edits:
    """The dictionaries and lists in a value, with the contents that they had before it was checked."""

    def __init__(self, check: Callable[[Any], Any], value: Any) -> None:
        self._check = check
        self._value = value
        self._containers = _list_containers(value)
        self._passed = self._read()

    def undo[T](self, result: T) -> T:
        """Restore as much of the passed contents as necessary. Return `result`, unaffected by that."""
        with suppress(Exception):  # a value may be impossible to compare or to copy
            if self._containers == self._passed:
                return result
            copies: dict[int, Any] = {}
            again = self._check_copy(copies)
            once = self._read()
            twice = [copies.get(id(each), each) for each in self._containers]
            if once == twice and not isinstance(again, _Rejection) and not self._has_lost_keys():
                return result
            if again == result and _unpack(again) == _unpack(result):
                return result
            # What differs between two checks of the passed value, such as a time or a salt, proves nothing.
            # But a container that changes again would have a random edit applied to its own result.
            self._fill(self._passed)
            wanted, control = self._check_copy({}), _unpack(self._check_copy({}))
            self._fill(once)
            expected = _unpack(wanted)
            if once != twice or not _agrees(_unpack(again), expected, control):
                try:
                    result = deepcopy(result)  # it may share containers with the value
                except Exception:
                    result = wanted
                self._restore(once, twice, lambda found: _agrees(_unpack(found), expected, control))
        return result

    def _restore(self, once: list[Any], twice: list[Any], is_right: Callable[[Any], bool]) -> None:
        """Undo the unstable edits. If that is not enough, undo all but the added keys, and finally those too."""
        for contents in (
            map(_keep_stable, self._passed, once, twice, strict=False),
            map(_keep_added, self._passed, once, strict=False),
        ):
            self._fill(list(contents))
            if is_right(self._check_copy({})):
                return
        self._fill(self._passed)

    def _check_copy(self, copies: dict[int, Any]) -> Any:
        trial = copy_containers(self._value, copies)
        _unbind_relationships(copies)
        try:
            return self._check(trial)
        except Exception as error:
            return _Rejection(type(error), trial)

    def _has_lost_keys(self) -> bool:
        pairs = zip(self._passed, self._containers, strict=True)
        return any(isinstance(old, dict) and old.keys() - new.keys() for old, new in pairs)

    def _read(self) -> list[Any]:
        return [each.copy() for each in self._containers]

    def _fill(self, contents: list[Any]) -> None:
        for container, content in zip(reversed(self._containers), reversed(contents), strict=True):  # innermost first
            if container != content:
                container.clear()
                (container.extend if isinstance(container, list) else container.update)(content)


def _unbind_relationships(copies: dict[int, Any]) -> None:
    """Keep the copies of SQLAlchemy's collections from reporting a trial's edits to the caller's rows."""
    for original_id, made in copies.items():
        if id(made) != original_id and hasattr(type(made), "_sa_adapter"):
            made._sa_adapter = None


def _unpack(value: Any) -> Any:
    """Return a result as dictionaries of its parts. A model's own equality may compare only its ID."""
    parts: dict[Any, Any]
    if isinstance(value, pydantic.BaseModel):
        parts = vars(value) | (value.__pydantic_extra__ or {})
    elif isinstance(value, dict | list | tuple):
        parts = dict(value if isinstance(value, dict) else enumerate(value))
    elif is_dataclass(value):
        parts = get_parts(value)
    else:
        return value
    if not _SCALARS.issuperset(map(type, parts.values())):
        parts = {key: part if type(part) in _SCALARS else _unpack(part) for key, part in parts.items()}
    typed: dict[Any, Any] = parts
    typed[type] = type(value)
    return typed


def _agrees(found: Any, wanted: Any, control: Any) -> bool:
    """Compare two unpacked results, except where `control` differs too, as the value of a clock or a factory does."""
    if found == wanted:
        return True
    if wanted == control or type(found) is not type(wanted):
        return False
    if not isinstance(found, dict):
        return True
    others = control if isinstance(control, dict) else {}
    return found.keys() == wanted.keys() and all(_agrees(found[key], wanted[key], others.get(key)) for key in found)


def _keep_stable(passed: Any, once: Any, twice: Any) -> Any:
    """Return the passed contents, with the edits that a second validation has left alone, such as a tenant."""
    if isinstance(passed, list):
        return passed
    return passed | {key: part for key, part in once.items() if key in twice and twice[key] == part}


def _keep_added(passed: Any, once: Any) -> Any:
    return passed if isinstance(passed, list) else once | passed


def _list_containers(value: Any) -> list[Any]:
    """Return each dictionary and list in `value` once, the outermost first."""
    found: dict[int, Any] = {}
    todo = [value]
    for each in todo:
        if isinstance(each, dict | list | tuple | frozendict) and id(each) not in found:
            found[id(each)] = each
            parts = each.values() if isinstance(each, dict | frozendict) else each
            todo += () if _SCALARS.issuperset(map(type, parts)) else parts
    return [each for each in found.values() if isinstance(each, dict | list)]


def copy_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Copy the containers in a call. If it has none, or they are nested too deeply, return the arguments themselves."""
    if not {*map(type, args), *map(type, kwargs.values())} <= _SCALARS:
        with suppress(RecursionError):
            args, kwargs = copy_containers((args, kwargs), {})
    return args, kwargs


def copy_containers(value: Any, copies: dict[int, Any]) -> Any:
    """Copy the dictionaries, lists and sets in `value`, and add each to `copies` under the ID of its original."""
    if type(value) is tuple:
        return tuple(copy_containers(part, copies) for part in value)
    if type(value) is frozendict:
        return frozendict({key: copy_containers(part, copies) for key, part in value.items()})
    if not isinstance(value, dict | list | set) or id(value) in copies:
        return copies.get(id(value), value)
    if type(value) in (dict, list):
        return _copy_parts(value, value.copy(), copies)
    try:
        return _copy_parts(value, marks.mark(_copy_quietly(value), marks.get_marks(value)), copies)
    except Exception:  # a subclass may be immutable
        copies[id(value)] = value
        return value


def _copy_quietly(value: Any) -> Any:
    """Copy a container. `copy` would fill it through its own `append` or `__setitem__`, which may notify an owner."""
    kind: Any = type(value)
    if (base := _find_plain_base(kind)) is None:
        return copy(value)
    made = base.__new__(kind)
    if base is list:
        list.extend(made, list.__iter__(value))
    else:
        dict.update(made, dict.items(value))
    if kind.__dictoffset__:
        vars(made).update(vars(value))
    return made


@lru_cache(_CACHED_CLASSES)
def _find_plain_base(kind: Any) -> Any:
    """Return `list` or `dict` if a subclass adds only attributes to it, and does not decide how it is copied."""
    base: Any = list if issubclass(kind, list) else dict
    is_custom = any(getattr(kind, name, None) is not getattr(object, name, None) for name in _COPYING)
    has_slots = any(vars(each).get("__slots__") for each in kind.__mro__)
    return None if is_custom or has_slots or issubclass(kind, set) or kind.__new__ is not base.__new__ else base


def _copy_parts(value: Any, made: Any, copies: dict[int, Any]) -> Any:
    """Replace the containers in `made`, a shallow copy of `value`, with copies."""
    copies[id(value)] = made
    if made is value or isinstance(value, set):
        return made
    if not _SCALARS.issuperset(map(type, value.values() if isinstance(value, dict) else value)):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            if type(part) not in _SCALARS and (copied := copy_containers(part, copies)) is not part:
                made[key] = copied
    return made
