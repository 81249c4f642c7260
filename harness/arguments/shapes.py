"""Reduce type hints to the classes that a value may have, and to the hints of that value's parts."""

import annotationlib
import dataclasses
import inspect
from collections.abc import Iterable
from typing import (
    Annotated,
    Any,
    NamedTuple,
    NotRequired,
    ReadOnly,
    Required,
    TypeAliasType,
    TypeVar,
    Union,
    Unpack,
    get_args,
    get_origin,
    get_type_hints,
)

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr

from harness.arguments.hints import expand_alias, substitute

#: Bounds the hints of one value, because an alias can grow with each expansion.
_MAX_HINTS = 1000


class Shape(NamedTuple):
    """One class that a value may have. `default` is the hint of a part that is no field, such as a list's item."""

    is_secret: bool
    fields: dict[str, Any]
    items: list[Any]
    default: Any

    def get_value_hint(self, key: Any) -> Any:
        return self.fields.get(key, self.default)

    def get_item_hint(self, index: int) -> Any:
        return self.items[min(index, len(self.items) - 1)]


_SECRET = Shape(True, {}, [Any], Any)


def list_shapes(hints: Iterable[Any], *, with_contents: bool = False) -> list[Shape]:
    """Return the shapes behind unions, aliases and other wrappers. `with_contents` adds those of containers' items."""
    pending = list(hints)
    seen: list[Any] = []
    shapes = []
    while pending:
        if (hint := pending.pop()) is Any or hint is inspect.Parameter.empty or hint in seen:
            continue
        seen.append(hint)
        origin = get_origin(hint) or hint
        if len(seen) > _MAX_HINTS or (isinstance(hint, str) and "Secret" in hint):  # a string could not be resolved
            return [_SECRET]
        if origin is Union:
            pending += get_args(hint)
        elif origin in (Annotated, Required, NotRequired, ReadOnly, Unpack):
            pending.append(get_args(hint)[0])
        elif isinstance(origin, TypeAliasType):
            pending.append(expand_alias(hint))
        elif isinstance(origin, TypeVar):
            pending += [origin.__bound__ or Any, *origin.__constraints__]
        elif not isinstance(origin, type):
            pending.append(getattr(origin, "__supertype__", Any))  # NewType
        elif issubclass(origin, (Secret, SecretStr, SecretBytes)):
            return [_SECRET]
        elif issubclass(origin, RootModel):
            pending.append(origin.model_fields["root"].annotation)
        elif (shape := _build_shape(origin, get_args(hint))).fields or get_args(hint):
            shapes.append(shape)
            pending += [shape.default] if with_contents else []
    return shapes


def _build_shape(cls: type, arguments: tuple[Any, ...]) -> Shape:
    bound = _bind_variables(cls, arguments)
    fields = {name: substitute(hint, bound) for name, hint in get_field_hints(cls).items()}
    items = [*fields.values()] or [each for each in arguments if each is not ...] or [Any]
    return Shape(False, fields, items, arguments[-1] if arguments else Any)


def _bind_variables(cls: type, arguments: Iterable[Any]) -> dict[Any, Any]:
    """Return the arguments of a generic class and of its bases, by their type variables."""
    bound = dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        if isinstance(origin := get_origin(base) or base, type):
            bound = _bind_variables(origin, [substitute(each, bound) for each in get_args(base)]) | bound
    return bound


def get_field_hints(cls: type) -> dict[str, Any]:
    """Return the hints of a model, dataclass, TypedDict or NamedTuple, by field name and alias."""
    if issubclass(cls, BaseModel):
        hints: dict[str, Any] = {}
        for name, field in cls.model_fields.items():
            choices = getattr(field.validation_alias, "choices", [field.validation_alias])
            aliases = (name, field.alias, field.serialization_alias, *choices)
            hints |= {alias: field.annotation for alias in aliases if isinstance(alias, str)}
        return hints
    if not (dataclasses.is_dataclass(cls) or issubclass(cls, (dict, tuple))):
        return {}
    try:
        return get_type_hints(cls)
    except NameError, TypeError:
        return annotationlib.get_annotations(cls, format=annotationlib.Format.STRING)
