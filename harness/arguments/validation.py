"""Use a handler's signature as the schema of its messages.

`Signature.of` reads the handler, `validate` checks and converts a message's arguments, and `bind` adds the injected
ones. Both keep the shape of the call, because base classes and decorators read `args` and `kwargs`.

A message whose arguments do not fit is *poison*: `validate` raises `InvalidPayload`, and the job gets no retry.
"""

import copy
import inspect
import typing
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any, Self
from uuid import UUID

import pydantic
from pydantic_core import ArgsKwargs, core_schema

from harness.arguments import edits, hints, marks, models
from harness.arguments.attached import STORE, Attached, ContentStore, stored
from harness.arguments.message import is_json
from harness.arguments.serialization import (
    Adapter,
    fill_defaults,
    has_factories,
    readable,
    restore_decimals,
    rewrite,
    rewrite_thawed,
    typed,
    write_exactly,
    write_marked,
)
from harness.core.errors import InvalidPayload, SignatureError, UsageError
from harness.core.masked_text import reject_masked
from harness.core.text import bounded, clean, type_name

Handler = Callable[..., Any]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""Positional and keyword arguments."""
Call = tuple[Sequence[Any], Mapping[str, Any]]
"""The same, as they are sent."""

_PARAMETER = inspect.Parameter
_POSITIONAL = (_PARAMETER.POSITIONAL_ONLY, _PARAMETER.POSITIONAL_OR_KEYWORD)
_NAMED = (_PARAMETER.POSITIONAL_OR_KEYWORD, _PARAMETER.KEYWORD_ONLY)
_STARRED = (_PARAMETER.VAR_POSITIONAL, _PARAMETER.VAR_KEYWORD)
#: A value of one of these types is never a session or a `Job`.
_JSON_TYPES = (str, int, float, list, tuple, dict)
#: pydantic neither converts nor rejects a value of exactly one of these types.
_EXACT_HINTS = (str, int, float, bool, Any)
#: It interprets other defaults, such as `Field()` and `...`, or copies them.
_PLAIN_DEFAULTS = (str, int, float, bool, type(None))
_CACHED_CALLS = 16
#: The errors with which pydantic itself rejects a value's type.
_TYPE_ERRORS = frozenset(kind for kind in typing.get_args(core_schema.ErrorType) if kind.endswith("_type"))
_MAX_ERRORS = 20
_NAME_BYTES = 200


class MarkedArguments(tuple[tuple[Any, ...], dict[str, Any]]):
    """The validated arguments of a message with marks. Each field that is set in them was set by the sender."""

    __slots__ = ()


@dataclass(frozen=True)
class Signature:
    """A handler's parameters, split into those that are sent and those that are injected.

    Attributes:
        full: All parameters, without the `self` of a bound task.
        sent: The parameters that a message carries.
        injected: The name of each injected parameter, mapped to the key of its value.
        handler: The job's function.
        returns: The return type.
        batch_parameter: The batch parameter, annotated with the type of one item.
        store: Returns the store for `Attached` arguments. None if the handler takes none.
        wrapped: Whether a base class or decorator can add or consume arguments before the handler is called.
        job: The job's name, for warnings.
    """

    full: inspect.Signature
    sent: inspect.Signature
    injected: Mapping[str, str]
    handler: Handler
    returns: Any = Any
    batch_parameter: inspect.Parameter | None = None
    store: Callable[[], ContentStore] | None = None
    wrapped: bool = False
    job: str = "a job"

    @classmethod
    def of(cls, handler: Handler, injected: Mapping[type, str], *more: Any, **options: Any) -> Self:
        """Like `outline`, but also build the validator. Raises SignatureError for a hint that pydantic cannot use."""
        found = cls.outline(handler, injected, *more, **options)
        if not hints.has_iterables(found.adapter.core_schema):
            return found
        return replace(found, sent=inspect.Signature([*map(_with_reusable_iterables, found.sent.parameters.values())]))

    @classmethod
    def outline(
        cls,
        handler: Handler,
        injected: Mapping[type, str],
        bound: bool = False,
        objects: tuple[type, ...] = (),
        batch_type: type | None = None,
        *,
        validate: bool = True,
        wrapped: bool = False,
        job: str = "a job",
    ) -> Self:
        """Read the parameters of a handler, which is cheap. Only the result of `of` may validate a message.

        Args:
            handler: The job's function.
            injected: The injectable types, each mapped to the key under which `bind` receives its value.
            bound: Whether the first parameter is the task.
            objects: Types that the worker builds from a message. They are checked with `isinstance`.
            batch_type: The generic type that marks a batch parameter.
            validate: If false, hints only select the injected and batch parameters.
            wrapped: Whether a base class or decorator runs before the handler.
            job: The job's name.

        Raises:
            SignatureError: The handler could not be called, or a hint cannot be resolved. If a name is not defined
                yet, the cause is a NameError.
        """
        if not wrapped:
            _reject_lazy_function(handler)
        whole = _signature(handler)
        parameters = list(whole.parameters.values())
        if bound and not (parameters and parameters[0].kind is _PARAMETER.VAR_POSITIONAL):
            if not parameters or parameters[0].kind not in _POSITIONAL:
                raise SignatureError(f"{_name(handler)} is a bound task but takes no `self`. Add it.")
            parameters = parameters[1:]
        parameters = [p.replace(annotation=_instance(_hint(handler, p, validate), objects)) for p in parameters]
        parameters, batch = _split_batch(batch_type, handler, parameters)
        keys = {p.name: key for p in parameters if (key := _key(p.annotation, injected)) is not None}
        for parameter in parameters:
            if parameter.name in keys and parameter.kind in _STARRED:
                raise SignatureError(f"{_name(handler)}: {parameter} cannot be injected. Write it without the star.")
        sent = [p for p in parameters if p.name not in keys]
        if batch is not None and (len(sent) > 1 or set(keys.values()) - {"session"}):
            raise SignatureError(
                f"{_name(handler)}: apart from the batch {batch.name!r}, the handler can take the Session only. "
                "Move per-message values into the batch's item type."
            )
        if validate:
            _reject_unannotated(handler, sent, injected)
            sent = [hints.allow_none_default(hints.allow_sentinels(p)) for p in sent]
        else:
            sent = [p if _has_attached(p.annotation) else p.replace(annotation=Any) for p in sent]
        result = _PARAMETER("returns", _PARAMETER.KEYWORD_ONLY, annotation=whole.return_annotation)
        returns = _hint(handler, result, required=False) if validate else Any
        full = inspect.Signature(parameters)
        is_wrapped = wrapped and batch is None
        return cls(full, inspect.Signature(sent), keys, handler, returns, batch, wrapped=is_wrapped, job=job)

    @cached_property
    def adapter(self) -> Adapter:
        """The pydantic validator for a whole call."""
        return _build_call_adapter(self.handler, [*self.sent.parameters.values()])

    @cached_property
    def adapters(self) -> Mapping[str, Adapter]:
        """One adapter per parameter. Built on first use, because workers rarely need them."""
        return _build_adapters(None, self.sent.parameters.values())

    @cached_property
    def model_classes(self) -> list[type[pydantic.BaseModel]]:
        """The pydantic models among the hints of the sent parameters, at any depth."""
        return hints.list_models(self.adapter.core_schema)

    def validate(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Convert a message's arguments to the annotated types.

        Keywords stay keywords, and only defaults that pydantic computes are added. If the handler is `wrapped`, missing
        and surplus arguments are accepted: see `find_mismatch`. Validators may edit the arguments in place: to use them
        again, pass a `copy`, or call `check`.

        Raises:
            InvalidPayload: An argument is invalid. The message names each one.
            Exception: Any error of a validator that pydantic does not wrap.
        """
        is_plain = type(args) in (list, tuple) and type(kwargs) is dict
        if is_plain and self._is_exact(tuple(kwargs), *map(type, args), *map(type, kwargs.values())):
            return tuple(args), dict(kwargs)
        if marks.has_marks(args, kwargs):
            return self._validate_marked(args, kwargs)
        problem = find_shape_error(args, kwargs, self.injected)
        if problem is not None:
            raise problem
        unedited = self.copy(args, kwargs)
        token = None if self.store is None else STORE.set(self.store)
        try:
            valid = self._validate_call(args, kwargs)
            if not isinstance(valid, InvalidPayload):
                return MarkedArguments(valid) if self.model_classes and _has_model(args, kwargs) else valid
            args, kwargs = self.each(*unedited, readable)
            if not isinstance(again := self._validate_call(*self.copy(args, kwargs)), InvalidPayload):
                return again
            if self.wrapped and not self._accepts(args, kwargs):
                return self._validate_partial_call(args, kwargs, again)
            raise valid
        finally:
            if token is not None:
                STORE.reset(token)

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Like `validate`, but leave the arguments such that validating them again gives the same: see `edits`."""
        if not self.may_edit:
            return self.validate(args, kwargs)
        return edits.run(lambda call: self.validate(*call), (args, kwargs))

    def copy(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Return a copy of the arguments if a validator could edit them, and otherwise the arguments themselves."""
        return edits.copy_arguments(args, kwargs) if self.may_edit else (args, kwargs)

    @cached_property
    def may_edit(self) -> bool:
        """Whether a validator of the application could edit the arguments in place."""
        return edits.may_edit(self.adapter)

    def _validate_marked(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        places = marks.detach(args, kwargs)[2]
        if any("decimals" in found for found in places.values()):
            args, kwargs = self.each(args, kwargs, restore_decimals)
        valid = self.validate(*marks.map_call(marks.plain, args, kwargs))
        # pydantic appends the defaults of positional-only parameters.
        for place, value in marks.by_place(valid[0][: len(args)], valid[1]).items():
            models.restore_unset(value, places.get(place, {}))
        return MarkedArguments(valid)

    @cached_property
    def _is_exact(self) -> Callable[..., bool]:
        """A cached test of a call's keywords and its values' types: whether pydantic would return it unchanged."""
        sent = self.sent
        is_simple = all(
            p.kind in _NAMED
            and p.annotation in _EXACT_HINTS
            and (p.default is p.empty or type(p.default) in _PLAIN_DEFAULTS)
            for p in sent.parameters.values()
        )

        def is_exact(names: tuple[str, ...], *types: type) -> bool:
            if marks.MarkedDict in types or marks.MarkedList in types:
                return False
            count = len(types) - len(names)
            try:
                given = sent.bind(*types[:count], **dict(zip(names, types[count:], strict=True))).arguments
            except TypeError:
                return False
            return all(sent.parameters[name].annotation in (kind, Any) for name, kind in given.items())

        return lru_cache(_CACHED_CALLS)(is_exact) if is_simple else lambda *_: False

    def _validate_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments | InvalidPayload:
        # The error is returned so that pydantic's, which contains the values, does not become its context.
        try:
            valid: ArgsKwargs = self.adapter.validate_python(ArgsKwargs(tuple(args), dict(kwargs)))
        except pydantic.ValidationError as error:
            return _invalid(error, self.sent)
        values = valid.kwargs or {}
        named = {name: values[name] for name in kwargs if name in values}
        if len(named) < len(values):
            for name, value in values.items():
                if name not in named and not self._is_default(name, value):
                    named[name] = value
        return valid.args, named

    def _is_default(self, name: str, value: Any) -> bool:
        if name in self._mutable_defaults:
            return bool(value == self._mutable_defaults[name])
        return name in self._defaults and value is self._defaults[name]

    def _validate_partial_call(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], problem: InvalidPayload
    ) -> Arguments:
        """Validate the arguments whose parameter is certain, and leave the rest to the handler's wrappers."""
        known = {name: value for name, value in kwargs.items() if name in self.adapters}
        if self._accepts(args, known):
            valid = self._validate_call(args, known)
            if isinstance(valid, InvalidPayload):
                raise valid
            return valid[0], {**kwargs, **valid[1]}
        try:
            known = {name: self.adapters[name].validate_python(value) for name, value in known.items()}
        except pydantic.ValidationError:
            raise problem from None
        # A wrapper may shift the positions, so only undo the conversion that `write` applied.
        return self.each(args, {}, typed)[0], {**kwargs, **known}

    def _accepts(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        try:
            self.sent.bind(*args, **kwargs)
        except TypeError:
            return False
        return True

    def find_mismatch(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> InvalidPayload | None:
        """Return the error for missing or surplus arguments, to be raised if the wrappers did not resolve them."""
        if not self.wrapped or self._accepts(args, kwargs):
            return None
        problem = self._validate_call(*self.copy(args, kwargs))
        return problem if isinstance(problem, InvalidPayload) else None

    def find_id_for_text(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[str, type] | None:
        """Return a `str` parameter that is given an integer or a UUID, and that type. This runs no validator."""
        for name, position in self._text_parameters:
            kind = type(args[position] if position is not None and position < len(args) else kwargs.get(name))
            if (kind is int or issubclass(kind, UUID)) and self._accepts(args, kwargs):
                return name, int if kind is int else UUID
        return None

    @cached_property
    def _text_parameters(self) -> list[tuple[str, int | None]]:
        """The name and position of each parameter that takes only a string. A `Field()` could make it take more."""
        positions = {name: position for position, name in enumerate(_positional_names(self.sent))}
        return [
            (p.name, positions.get(p.name))
            for p in self.sent.parameters.values()
            if p.kind not in _STARRED
            and p.annotation in (str, str | None)
            and (p.default is p.empty or type(p.default) in _PLAIN_DEFAULTS)
        ]

    def by_name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Map validated arguments to their names, including defaults and keywords that a wrapper consumes."""
        parameters = self.sent.parameters.values()
        defaults = {p.name: p.default for p in parameters if p.default is not p.empty}
        try:
            return defaults | self.sent.bind_partial(*args, **kwargs).arguments
        except TypeError:
            return defaults | dict(zip(_positional_names(self.sent), args, strict=False)) | dict(kwargs)

    def with_store(self, store: Callable[[], ContentStore]) -> Self:
        """Return the signature with a store for its `Attached` arguments, if it has any."""
        has_attached = any(_has_attached(p.annotation) for p in self.sent.parameters.values())
        return replace(self, store=store) if has_attached else self

    def write(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        first: int = 0,
        convert: Callable[[Adapter, Any], Any] = write_exactly,
    ) -> Arguments:
        """Serialize each argument to JSON according to its annotation.

        A value that would not survive the round trip is left to the message's serializer. `first` is the position of
        `args[0]` when other arguments will be prepended.
        """
        reject_masked(self.job, (args, kwargs))
        if self.store is not None:
            token = STORE.set(self.store)
            try:
                args, kwargs = self.each(args, kwargs, stored, first)
            finally:
                STORE.reset(token)
        if is_json((args, kwargs)):
            return tuple(args), dict(kwargs)
        return self.each(args, kwargs, convert, first)

    @cached_property
    def has_factories(self) -> bool:
        """Whether `fill_defaults` may change an argument."""
        return any(map(has_factories, self.adapters.values())) if has_factories(self.adapter) else False

    def fill_defaults(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Add the values of default factories to the dictionaries that stand for models in a complete call."""
        return self.each(args, kwargs, fill_defaults) if self.has_factories else (tuple(args), dict(kwargs))

    def write_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Return a complete call as its message would carry it."""
        return self.fill_defaults(*self.write(args, kwargs))

    def each(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        convert: Callable[[Adapter, Any], Any],
        first: int = 0,
    ) -> Arguments:
        """Apply `convert(adapter, value)` to each argument that has a parameter."""
        parameters = self.sent.parameters.values()
        names = _positional_names(self.sent)
        rest, more = (next((p.name for p in parameters if p.kind is kind), "") for kind in _STARRED)

        def one(name: str, value: Any) -> Any:
            return convert(self.adapters[name], value) if name in self.adapters else value

        places = [*names[first:], *[rest] * len(args)]
        return (
            tuple([one(name, value) for name, value in zip(places, args, strict=False)]),
            {name: one(name if name in self.adapters else more, value) for name, value in kwargs.items()},
        )

    def write_result(self, result: Any) -> Any:
        """Serialize the handler's result according to its return annotation."""
        return result if is_json(result) or self._result is None else write_marked(self._result, result)

    @cached_property
    def _result(self) -> Adapter | None:
        try:
            return pydantic.TypeAdapter(self.returns)
        except Exception:  # results are not validated, so any return annotation is allowed
            return None

    @cached_property
    def written(self) -> inspect.Signature:
        """The `sent` signature with its default values serialized. Stored keys depend on this form."""
        return self._convert_defaults(rewrite)

    @cached_property
    def thawed(self) -> inspect.Signature:
        """Like `written`, but each mapping in a default value is a `dict`, as it would be in a message."""
        return self._convert_defaults(rewrite_thawed)

    def _convert_defaults(self, convert: Callable[[Adapter, Any], Any]) -> inspect.Signature:
        parameters = self.sent.parameters.values()
        declared = {p.name: p.default for p in parameters if p.default is not p.empty}
        defaults = self.each((), declared, convert)[1]
        return self.sent.replace(parameters=[p.replace(default=defaults.get(p.name, p.default)) for p in parameters])

    def find_missing_injected(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
        """Return the first injected parameter that a direct call omits or fills with a sent argument."""
        try:
            given = self.full.bind_partial(*args, **kwargs).arguments
        except TypeError:
            return None  # the call itself raises a better error
        for name in self.injected:
            default = self.full.parameters[name].default
            if isinstance(given.get(name), _JSON_TYPES) or (name not in given and default is _PARAMETER.empty):
                return name
        return None

    def batch_arguments(self, values: Any) -> Arguments:
        """Return the arguments that pass `values` to a batch handler."""
        if self.batch_parameter is not None and self.batch_parameter.kind is _PARAMETER.KEYWORD_ONLY:
            return (), {self.batch_parameter.name: values}
        return (values,), {}

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any], injected_values: Mapping[str, Any]) -> Arguments:
        """Add the injected values to a call: by position if all earlier arguments are positional, else by keyword.

        Raises:
            UsageError: `injected_values` lacks a value that the handler takes.
        """
        positional = list(args)
        named = dict(kwargs)
        for name, default in self._mutable_defaults.items():
            if name not in named and name not in _positional_names(self.sent)[: len(args)]:
                named[name] = copy.deepcopy(default)
        for name, key, position in self._injections:
            if key not in injected_values:
                raise UsageError(f"Cannot inject {name!r}: no {key!r} is available.")
            if position is not None and position <= len(positional):
                positional.insert(position, injected_values[key])
            else:
                named[name] = injected_values[key]
        return tuple(positional), named

    @cached_property
    def _injections(self) -> list[tuple[str, str, int | None]]:
        positions = {name: position for position, name in enumerate(_positional_names(self.full))}
        return [(name, key, positions.get(name)) for name, key in self.injected.items()]

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        return {p.name: p.default for p in self.sent.parameters.values()}

    @cached_property
    def _mutable_defaults(self) -> dict[str, Any]:
        """Defaults such as `[]`. Each call gets a copy, so that a failed attempt leaves nothing behind in them."""
        return {name: default for name, default in self._defaults.items() if not isinstance(default, Hashable)}


def without_injected(handler: Handler, injected: Mapping[type, str]) -> inspect.Signature:
    """Return the handler's signature as written, minus the injected parameters."""
    whole = _signature(handler)
    sent = [p for p in whole.parameters.values() if _key(_hint(handler, p, required=False), injected) is None]
    return whole.replace(parameters=sent)


# Inspecting handlers


def _name(handler: object) -> str:
    return str(getattr(handler, "__qualname__", None) or handler)


def _positional_names(signature: inspect.Signature) -> list[str]:
    return [p.name for p in signature.parameters.values() if p.kind in _POSITIONAL]


def _has_model(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether an argument arrived as a model, as a pickled one does. It needs no marks."""
    return any(isinstance(value, pydantic.BaseModel) for value in (*args, *kwargs.values()))


def _has_attached(hint: Any, aliases: tuple[Any, ...] = ()) -> bool:
    """Return whether a resolved hint is `Attached`, or has one among its type arguments at any depth."""
    kind = typing.get_origin(hint) or hint
    if isinstance(kind, type) and issubclass(kind, Attached):
        return True
    if isinstance(kind, typing.TypeAliasType) and kind not in aliases:  # it may be recursive
        return _has_attached(hints.expand_alias(hint), (*aliases, kind))
    # A parametrized pydantic model is a class of its own, of which `get_args` knows nothing.
    model_arguments = getattr(hint, "__pydantic_generic_metadata__", {}).get("args", ())
    return any(_has_attached(each, aliases) for each in typing.get_args(hint) or model_arguments)


def _is_unpacked(parameter: inspect.Parameter) -> bool:
    # Compared by name, because typing_extensions has an `Unpack` of its own.
    origin = typing.get_origin(parameter.annotation)
    return parameter.kind is _PARAMETER.VAR_KEYWORD and getattr(origin, "__name__", None) == "Unpack"


def _signature(handler: Handler) -> inspect.Signature:
    try:
        return hints.read_signature(handler)
    except (TypeError, ValueError) as error:
        raise SignatureError(f"{_name(handler)} has no signature to inspect. Wrap it in a function.") from error


def _reject_lazy_function(handler: Handler) -> None:
    """Reject a function whose body does not run when it is called."""
    plain = inspect.unwrap(handler)
    for is_kind, what in (
        (inspect.isasyncgenfunction, "an asynchronous generator"),
        (inspect.isgeneratorfunction, "a generator"),
    ):
        if is_kind(plain):
            raise SignatureError(f"{_name(handler)} is {what}, so calling it runs no code. Use a regular function.")


def _hint(handler: Handler, parameter: inspect.Parameter, required: bool) -> Any:
    """Resolve a parameter's annotation. If that fails and it is not `required`, return `Any`."""
    try:
        return hints.resolve(handler, parameter.annotation)
    except Exception as error:
        if not required:
            return Any
        raise SignatureError(
            f"{_name(handler)}: cannot resolve the annotation {parameter.annotation!r} of {parameter.name!r} "
            f"({error}). Import or define the name at module level, or set validate=False."
        ) from error


def _split_batch(
    batch_type: type | None, handler: Handler, parameters: list[inspect.Parameter]
) -> tuple[list[inspect.Parameter], inspect.Parameter | None]:
    """Replace `Batch[T]` by `T`. Return all parameters, and the batch parameter if there is one."""
    batch = next((p for p in parameters if batch_type in (p.annotation, typing.get_origin(p.annotation))), None)
    if batch_type is None or batch is None:
        return parameters, None
    if not typing.get_args(batch.annotation) or batch.kind in _STARRED or batch.default is not _PARAMETER.empty:
        raise SignatureError(
            f"{_name(handler)}: write {batch.name}: {batch_type.__name__}[…] with the type of one item, and without a "
            "star or a default."
        )
    item = batch.replace(annotation=typing.get_args(batch.annotation)[0])
    return [item if p is batch else p for p in parameters], item


def _instance(hint: Any, objects: tuple[type, ...]) -> Any:
    instance_of: Any = pydantic.InstanceOf
    return instance_of[hint] if isinstance(hint, type) and issubclass(hint, objects) else hint


def _key(hint: Any, injected: Mapping[type, str]) -> str | None:
    """Return the key of the value to inject for `hint`, or None for a sent parameter."""
    if typing.get_origin(hint) is typing.Annotated:
        hint = hints.expand_alias(typing.get_args(hint)[0])
    if not isinstance(hint, type):
        return None
    kind = getattr(hint, "sync_session_class", hint)  # an AsyncSession stands for the Session that it wraps
    return next((injected[base] for base in kind.__mro__ if base in injected), None)


def _reject_unannotated(handler: Handler, parameters: list[inspect.Parameter], injected: Mapping[type, str]) -> None:
    """Reject a bare `session`: it would be expected in the message, so every message would be invalid."""
    for parameter in parameters:
        if parameter.annotation in (Any, hints.Unchecked) and parameter.name in injected.values():
            kind = next(kind.__name__ for kind, key in injected.items() if key == parameter.name)
            raise SignatureError(
                f"{_name(handler)}: the parameter {parameter.name!r} has no type at run time. To have it injected, "
                f"write {parameter.name}: {kind}. If the caller or a decorator passes it, set validate=False."
            )


def _with_reusable_iterables(parameter: inspect.Parameter) -> inspect.Parameter:
    if not any(hints.has_iterables(adapter.core_schema) for adapter in _build_adapters(None, [parameter]).values()):
        return parameter
    if _is_unpacked(parameter):
        raise SignatureError(f"{parameter} contains an Iterable. Use list or Sequence there, or set validate=False.")
    return parameter.replace(annotation=hints.with_reusable_iterables(parameter.annotation))


def _build_adapters(handler: Handler | None, sent: Iterable[inspect.Parameter]) -> dict[str, Adapter]:
    """Build one adapter per parameter, and one per key of `**kwargs: Unpack[…]`."""
    types: dict[str, Any] = {}
    for parameter in sent:
        if _is_unpacked(parameter):
            types |= typing.get_type_hints(*typing.get_args(parameter.annotation))
        else:
            types[parameter.name] = parameter.annotation
    return {name: _build_adapter(handler, repr(name), hint) for name, hint in types.items()}


def _build_call_adapter(handler: Handler, sent: list[inspect.Parameter]) -> Adapter:
    def collect(*args: Any, **kwargs: Any) -> ArgsKwargs:
        return ArgsKwargs(args, kwargs)

    collect.__signature__ = inspect.Signature(sent)  # type: ignore[attr-defined]
    collect.__annotations__ = {p.name: p.annotation for p in sent}
    try:
        return _build_adapter(handler, "its parameters", collect)
    except SignatureError:
        _build_adapters(handler, sent)  # raises an error that names the parameter
        raise


def _build_adapter(handler: Handler | None, what: str, annotation: Any) -> Adapter:
    try:
        adapter = pydantic.TypeAdapter(annotation)
        if not adapter.pydantic_complete:
            adapter.rebuild(raise_errors=True)
        return adapter
    except Exception as error:
        raise SignatureError(
            f"{_name(handler)}: pydantic cannot build a schema for {what} ({str(error).splitlines()[0]}). "
            "Annotate it with a serializable type (a number, str, list, dict, date, dataclass or pydantic model), or "
            "set validate=False. An injected type such as Session must not be optional, and a sentinel inside "
            "another type must be written as Literal[NAME]."
        ) from error


# Describing invalid arguments


def find_shape_error(args: object, kwargs: object, injected: Iterable[str]) -> InvalidPayload | None:
    """Check the argument containers and keyword names, which a foreign producer may get wrong."""
    plain = type(args) in (list, tuple) and type(kwargs) is dict
    if not plain and (problem := _check_containers(args, kwargs)) is not None:
        return problem
    named: Any = kwargs
    for key in named:
        if type(key) is str and key.isidentifier():
            continue
        if not isinstance(key, str) or clean(key) != key:
            return _argument_error("kwargs", "shape", f"{key!a} cannot be the name of an argument")
    for name in injected:
        if name in named:
            return _argument_error(name, "injected", "is injected by the harness; a message must not carry it")
    return None


def _check_containers(args: object, kwargs: object) -> InvalidPayload | None:
    if not isinstance(args, Sequence) or isinstance(args, str | bytes | bytearray):
        return _argument_error("args", "shape", f"the positional arguments must be a list, not {type_name(args)}")
    if not isinstance(kwargs, Mapping):
        return _argument_error("kwargs", "shape", f"the keyword arguments must be an object, not {type_name(kwargs)}")
    return None


def _invalid(error: pydantic.ValidationError, sent: inspect.Signature) -> InvalidPayload:
    """Describe pydantic's errors by parameter. Values are omitted: the dead letter stores the body."""
    positional = _positional_names(sent)
    problems = error.errors(include_url=False, include_context=False)
    errors = [
        {"argument": _argument(each["loc"], positional), "type": each["type"], "message": bounded(each["msg"], 1000)}
        for each in problems
    ]
    # Celery ignores hints, so a wrong one goes unnoticed until the task becomes a job.
    if problems and all(each["type"] in _TYPE_ERRORS for each in problems):
        sent_types = " or ".join(dict.fromkeys(type(each["input"]).__name__ for each in problems[:_MAX_ERRORS]))
        return _invalid_payload(errors, f". To accept a value of type {sent_types}, add that type to the hint.")
    return _invalid_payload(errors)


def _argument(loc: tuple[int | str, ...], positional: list[str]) -> str:
    """Format an error location as `order.lines.0.price`, naming positional arguments."""
    first, *rest = loc or ("arguments",)
    if isinstance(first, int):
        first = positional[first] if first < len(positional) else f"positional argument {first + 1}"
    return bounded(".".join(str(part) for part in (first, *rest)), _NAME_BYTES)


def _argument_error(argument: str, kind: str, message: str) -> InvalidPayload:
    return _invalid_payload([{"argument": argument, "type": kind, "message": bounded(message, 1000)}])


def _invalid_payload(errors: list[dict[str, Any]], advice: str = "") -> InvalidPayload:
    lines = [f"{found['argument']}: {found['message']}" for found in errors[:_MAX_ERRORS]]
    if len(errors) > _MAX_ERRORS:
        lines.append(f"and {len(errors) - _MAX_ERRORS} more")
    return InvalidPayload("the arguments do not fit the handler: " + "; ".join(lines) + advice, errors[:_MAX_ERRORS])
