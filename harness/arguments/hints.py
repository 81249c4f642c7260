"""Resolve a handler's type hints and adapt them for validation with pydantic."""

import ast
import functools
import importlib
import inspect
import sys
import typing
from annotationlib import Format, call_evaluate_function
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import ModuleType, SimpleNamespace
from typing import Annotated, Any, Literal, Optional, Union

import pydantic
from pydantic.fields import FieldInfo
from pydantic_core import MISSING, SchemaValidator, core_schema

#: Packages that can be imported on a handler's behalf without causing an import cycle in the application.
_SAFE_TO_IMPORT = sys.stdlib_module_names | {"celery", "harness", "pydantic", "sqlalchemy", "sqlmodel"}
#: The single-use iterator that pydantic returns for `Iterable[T]`. The class is not exported.
_VALIDATOR_ITERATOR = type(SchemaValidator(core_schema.generator_schema()).validate_python([]))


class _UncheckedType(type):
    def __getitem__(cls, item: object) -> type:
        return cls

    def __getattr__(cls, name: str) -> type:
        if name.startswith("_"):
            raise AttributeError(name)
        return cls


class Unchecked(metaclass=_UncheckedType):
    """Placeholder for a name that exists only under `TYPE_CHECKING`. Accepts any value unchanged."""

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> core_schema.CoreSchema:
        return core_schema.any_schema()


def read_signature(
    function: Callable[..., Any], *, follow_wrapped: bool = True, eval_str: bool = False
) -> inspect.Signature:
    """Return `inspect.signature(function)`, without failing on annotations that cannot be evaluated.

    Those are strings, as with `from __future__ import annotations`.
    """
    read = functools.partial(inspect.signature, function, follow_wrapped=follow_wrapped)
    with suppress(Exception):  # evaluating an annotation can raise anything
        return read(eval_str=eval_str)
    written = read(annotation_format=Format.STRING)
    with suppress(Exception):  # the annotations as written are the fallback
        evaluated = read(annotation_format=Format.FORWARDREF).parameters
        known = {name: each for name, each in evaluated.items() if not _has_forward_reference(each.annotation)}
        return written.replace(parameters=[*(written.parameters | known).values()])
    return written


def _has_forward_reference(hint: Any) -> bool:
    parts = hint if isinstance(hint, list) else typing.get_args(hint)
    return isinstance(hint, typing.ForwardRef) or any(map(_has_forward_reference, parts))


def resolve(function: Callable[..., Any], annotation: Any) -> Any:
    """Evaluate an annotation of `function`. A missing annotation is `Any`.

    Raises:
        Exception: Any error from evaluating the annotation, usually `NameError`.
    """
    if annotation is inspect.Parameter.empty:
        return Any
    if type(annotation) is type:
        return annotation
    target: Any = inspect.unwrap(getattr(function, "func", function))
    names = getattr(target, "__globals__", None) or getattr(type(target).__call__, "__globals__", {})
    holder: Any = SimpleNamespace(__annotations__={"value": annotation})
    extra: dict[str, Any] = {each.__name__: each for each in getattr(target, "__type_params__", ())}
    while True:
        try:
            return expand_alias(typing.get_type_hints(holder, names, extra, include_extras=True)["value"])
        except NameError as error:
            guarded = _find_type_checking_names(sys.modules.get(names.get("__name__", "")))
            if error.name is None or error.name in extra or error.name not in guarded:
                raise
            extra[error.name] = _load(*guarded[error.name])


def expand_alias(hint: Any) -> Any:
    """Return what a `type` alias stands for, with its arguments filled in. Aliases inside the result stay."""
    if not isinstance(alias := typing.get_origin(hint) or hint, typing.TypeAliasType):
        return hint
    try:
        value = alias.__value__
    except NameError:  # a name under `TYPE_CHECKING`
        return call_evaluate_function(alias.evaluate_value, Format.STRING)
    return expand_alias(substitute(value, dict(zip(alias.__parameters__, typing.get_args(hint), strict=False))))


def substitute(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in a hint by their `arguments`."""
    if isinstance(hint, typing.TypeVar):
        return arguments.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if arguments else ()
    if any(variable in arguments for variable in variables):
        return hint[tuple(arguments.get(variable, variable) for variable in variables)]
    return hint


@functools.cache
def _find_type_checking_names(module: ModuleType | None) -> Mapping[str, tuple[str, str]]:
    """Map each name bound under `if TYPE_CHECKING:` to the module and attribute it is imported from, if any."""
    try:
        statements = ast.parse(inspect.getsource(module)).body if module else []
    except OSError, TypeError, SyntaxError:
        return {}
    blocks = [node for node in statements if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)]
    return {name: origin for block in blocks for node in ast.walk(block) for name, origin in _list_bindings(node)}


def _list_bindings(node: ast.AST) -> Iterator[tuple[str, tuple[str, str]]]:
    match node:
        case ast.Import(names=aliases):
            for alias in aliases:
                module = alias.name if alias.asname else alias.name.partition(".")[0]
                yield alias.asname or module, (module, "")
        case ast.ImportFrom(names=aliases):
            for alias in aliases:
                yield alias.asname or alias.name, ("" if node.level else node.module or "", alias.name)
        case ast.Name(id=name, ctx=ast.Store()) | ast.ClassDef(name=name):
            yield name, ("", "")


def _load(module: str, attribute: str) -> Any:
    # Application modules are ignored even if they are loaded: producers and workers must derive the same schema.
    if module.partition(".")[0] not in _SAFE_TO_IMPORT:
        return Unchecked
    try:
        imported = importlib.import_module(module)
        return getattr(imported, attribute) if attribute else imported
    except ImportError, AttributeError:
        return Unchecked


def allow_none_default(parameter: inspect.Parameter) -> inspect.Parameter:
    """Read `days: int = None` as `days: int | None = None`."""
    hint = parameter.annotation
    default = parameter.default
    if hint is Any or (default.default if isinstance(default, FieldInfo) else default) is not None:
        return parameter
    optional: Any = Optional
    # pydantic reads an alias only from the outermost `Annotated`.
    if any(isinstance(item, FieldInfo) and item.validation_alias for item in getattr(hint, "__metadata__", ())):
        return parameter.replace(annotation=_annotate(optional[hint.__origin__], *hint.__metadata__))
    return parameter.replace(annotation=optional[hint])


def allow_sentinels(parameter: inspect.Parameter) -> inspect.Parameter:
    """Read `days: int | UNSET` as `days: int | Literal[UNSET]`. pydantic knows only its own sentinel."""
    members = typing.get_args(parameter.annotation)
    if typing.get_origin(parameter.annotation) is not Union or not any(map(_is_unknown_sentinel, members)):
        return parameter
    literal: Any = Literal
    union: Any = Union
    choices = [literal[each] if _is_unknown_sentinel(each) else each for each in members]
    return parameter.replace(annotation=union[*choices])


def _is_unknown_sentinel(hint: Any) -> bool:
    return isinstance(hint, sentinel) and hint is not MISSING


def has_iterables(schema: object) -> bool:
    """Return whether a pydantic core schema produces a single-use iterator at any depth."""
    return any(find_schemas(schema, "generator"))


def list_models(schema: object) -> list[type[pydantic.BaseModel]]:
    """Return the model classes in a pydantic core schema, at any depth."""
    classes = dict.fromkeys(found["cls"] for found in find_schemas(schema, "model"))
    return [cls for cls in classes if issubclass(cls, pydantic.BaseModel)]


def find_schemas(schema: object, *kinds: str) -> Iterator[dict[str, Any]]:
    """Yield the parts of a pydantic core schema whose type is one of `kinds`."""
    if isinstance(schema, dict):
        if schema.get("type") in kinds:
            yield schema
        # Without a type, this is a model's fields, which may have any name.
        skipped = ("default", "metadata") if isinstance(schema.get("type"), str) else ()
        schema = [part for key, part in schema.items() if key not in skipped]
    for part in schema if isinstance(schema, list | tuple) else ():
        yield from find_schemas(part, *kinds)


def list_caveats(model: type[pydantic.BaseModel]) -> Iterator[str]:
    """Describe each way in which a model does not work as a job's argument, with its fix."""
    if model.model_config.get("table"):
        yield (
            f"{model.__name__} is a SQLModel table, which pydantic does not validate, so the job also runs with "
            "invalid values. Pass the row's ID, or use a model without table=True."
        )


def with_reusable_iterables(hint: Any) -> Any:
    """Return `hint` with its iterables validated up front and delivered as collections."""
    return _annotate(hint, pydantic.WrapValidator(lambda sent, validate: _materialize(validate(sent), sent)))


def _annotate(hint: Any, *metadata: Any) -> Any:
    annotated: Any = Annotated
    return annotated[(hint, *metadata)]


def _materialize(value: Any, sent: Any = None) -> Any:
    if value is sent:
        return value
    if isinstance(value, _VALIDATOR_ITERATOR):
        items = [_materialize(item) for item in value]
        return sent if isinstance(sent, str | bytes | dict | tuple) and items == list(sent) else items
    if type(value) in (list, tuple):
        return type(value)(map(_materialize, value))
    has_fields = isinstance(value, pydantic.BaseModel) or hasattr(type(value), "__dataclass_fields__")
    parts = getattr(value, "__dict__", None) if has_fields else value
    if isinstance(parts, dict):
        for key, part in parts.items():
            parts[key] = _materialize(part, sent.get(key) if isinstance(sent, dict) else None)
    return value
