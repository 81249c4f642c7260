"""The handler's signature is the schema of its messages.

`Signature.of` reads a handler, and refuses one whose messages could not be validated. `validate` checks a message: what
does not fit is an invalid payload. `bind` makes the arguments of the call."""

import inspect
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from types import SimpleNamespace
from typing import Any, Self, cast

import pydantic
from pydantic_core import ArgsKwargs

from harness.core.attached import STORE, ContentStore, stored
from harness.core.errors import InvalidPayload, SignatureError, UsageError
from harness.core.serialization import Adapter, is_json, readable, rewrite, write
from harness.core.text import bounded, clean, type_name

Handler = Callable[..., Any]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""Positional and keyword arguments."""

_PARAMETER = inspect.Parameter
_STARRED = (_PARAMETER.VAR_POSITIONAL, _PARAMETER.VAR_KEYWORD)
#: Types of a message's arguments: nobody injects one of them.
_OF_MESSAGES = (str, int, float, list, tuple, dict)
_MOST_NAMED = 20
_NAME_BYTES = 200


@dataclass(frozen=True)
class Signature:
    """A handler's parameters, split into what a message carries and what the harness injects.

    `injected` maps the name of each injected parameter to the key of its value. `adapter` is pydantic's for all that a
    message carries. `several`: the one parameter of which each message carries a value, and that gets the values of
    several messages at once.
    """

    full: inspect.Signature
    sent: inspect.Signature
    injected: Mapping[str, str]
    adapter: Adapter
    plan: "_Plan | None" = None
    returns: Any = Any
    several: inspect.Parameter | None = None
    #: Where the contents of `Attached` arguments are; None where there are none.
    store: Callable[[], ContentStore] | None = None

    @classmethod
    def of(
        cls,
        handler: Handler,
        injected: Mapping[type, str],
        bound: bool = False,
        objects: tuple[type, ...] = (),
        several: type | None = None,
    ) -> Self:
        """Read `handler`.

        `injected` maps a type to the key under which `bind` finds the value for a parameter with exactly that
        annotation. `bound` skips the first parameter, the `self` of a bound task. `objects`: types that no message
        carries, but that the harness makes of one; a parameter of such a type takes its instances only. `several`: a
        generic type; a parameter `several[T]` gets the values of several messages, each of which carries a `T`.

        Raises `SignatureError`, at once, for what could not be validated or called later.
        """
        _refuse_unawaited(handler)
        whole = _signature(handler)
        parameters = list(whole.parameters.values())
        if bound:
            if not parameters or parameters[0].kind not in (
                _PARAMETER.POSITIONAL_ONLY,
                _PARAMETER.POSITIONAL_OR_KEYWORD,
            ):
                raise SignatureError(f"{_name(handler)} is a bound task but takes no `self`. Add it.")
            parameters = parameters[1:]
        parameters = [p.replace(annotation=_instance(_hint(handler, p), objects)) for p in parameters]
        parameters, taker = _one_of(several, handler, parameters)
        keys = {p.name: key for p in parameters if (key := _key(p, injected)) is not None}
        _refuse_unannotated(handler, parameters, injected)
        for parameter in parameters:
            if parameter.name in keys and parameter.kind in _STARRED:
                raise SignatureError(
                    f"{_name(handler)}: the parameter {parameter} would be injected, but only a single value "
                    "can be. Write it without the star."
                )
        sent = [p for p in parameters if p.name not in keys]
        if taker is not None and (len(sent) > 1 or set(keys.values()) - {"session"}):
            raise SignatureError(
                f"{_name(handler)}: beside {taker.name!r}, which is for several messages at once, a handler can take "
                "the Session only. Put what belongs to one message into the type in the brackets."
            )
        sent_signature = inspect.Signature(sent)
        try:
            adapter = _adapter(handler, sent_signature)
        except SignatureError:
            _adapters(handler, sent)  # its error names the parameter
            raise
        plan, returns = _Plan.of(parameters, keys), _return_hint(handler, whole)
        return cls(inspect.Signature(parameters), sent_signature, keys, adapter, plan, returns, taker)

    @cached_property
    def adapters(self) -> Mapping[str, Adapter]:
        """pydantic's adapter for each argument alone. Only who sends the job needs them: a worker starts without."""
        return _adapters(None, self.sent.parameters.values())

    def validate(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """The message's arguments, converted to what the type hints say, with the defaults filled in.

        Raises `InvalidPayload`, with a message that names each wrong argument.
        """
        problem = wrong_shape(args, kwargs, self.injected)
        if problem is not None:
            raise problem
        valid = self._checked(args, kwargs)
        if isinstance(valid, InvalidPayload):
            again = self._checked(*self.each(args, kwargs, readable))
            if isinstance(again, InvalidPayload):
                raise valid
            valid = again
        return valid.args, valid.kwargs or {}

    def _checked(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> ArgsKwargs | InvalidPayload:
        """Returns the error. Raised here, it would show pydantic's, which says the same with a URL for each line."""
        token = None if self.store is None else STORE.set(self.store)
        try:
            valid: ArgsKwargs = self.adapter.validate_python(ArgsKwargs(tuple(args), dict(kwargs)))
            return valid
        except pydantic.ValidationError as error:
            return _invalid(error, self.sent)
        finally:
            if token is not None:
                STORE.reset(token)

    def with_store(self, store: Callable[[], ContentStore]) -> Self:
        """The same signature with a store for its `Attached` arguments, if it has any."""
        hints = (parameter.annotation for parameter in self.sent.parameters.values())
        return replace(self, store=store) if any("Attached[" in repr(hint) for hint in hints) else self

    def write(self, args: Sequence[Any], kwargs: Mapping[str, Any], first: int = 0) -> Arguments:
        """The arguments as a message carries them: each in JSON, as pydantic writes the type that is declared for it.

        What has no such form that reads back as equal stays, for the message's serialiser. `first`: the place of the
        first positional one, if others will be put before it.
        """
        if self.store is not None:
            token = STORE.set(self.store)
            try:
                args, kwargs = self.each(args, kwargs, stored, first)
            finally:
                STORE.reset(token)
        return self.each(args, kwargs, write, first)

    def each(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        do: Callable[[Adapter, Any], Any],
        first: int = 0,
    ) -> Arguments:
        """The arguments, each as `do` makes it of its adapter and its value; one that nothing is declared for stays."""
        parameters = self.sent.parameters.values()
        names = [p.name for p in parameters if p.kind in (_PARAMETER.POSITIONAL_ONLY, _PARAMETER.POSITIONAL_OR_KEYWORD)]
        rest, more = (next((p.name for p in parameters if p.kind is kind), "") for kind in _STARRED)

        def one(name: str, value: Any) -> Any:
            return do(self.adapters[name], value) if name in self.adapters else value

        places = [*names[first:], *[rest] * len(args)]
        return (
            tuple([one(name, value) for name, value in zip(places, args, strict=False)]),
            {name: one(name if name in self.adapters else more, value) for name, value in kwargs.items()},
        )

    def write_result(self, result: Any) -> Any:
        """What the handler has returned, as `write` writes an argument of the type that it declares."""
        return result if is_json(result) or self._result is None else write(self._result, result)

    @cached_property
    def _result(self) -> Adapter | None:
        try:
            return pydantic.TypeAdapter(self.returns)
        except Exception:  # pydantic need not know the type: nothing is checked by it
            return None

    @cached_property
    def written(self) -> inspect.Signature:
        """`sent` with its defaults as a message would carry them."""
        parameters = self.sent.parameters.values()
        defaults = self.each((), {p.name: p.default for p in parameters if p.default is not p.empty}, rewrite)[1]
        return self.sent.replace(parameters=[p.replace(default=defaults.get(p.name, p.default)) for p in parameters])

    def not_given(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
        """The first parameter to inject for which a direct call has no value, or one of a message in its place."""
        try:
            given = self.full.bind_partial(*args, **kwargs).arguments
        except TypeError:
            return None  # Python says what is wrong
        for name in self.injected:
            default = self.full.parameters[name].default
            if isinstance(given.get(name), _OF_MESSAGES) or (name not in given and default is _PARAMETER.empty):
                return name
        return None

    def of_several(self, values: Any) -> Arguments:
        """The arguments for a handler that takes the values of several messages at once."""
        if self.several is not None and self.several.kind is _PARAMETER.KEYWORD_ONLY:
            return (), {self.several.name: values}
        return (values,), {}

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any], injected_values: Mapping[str, Any]) -> Arguments:
        """The arguments to call the handler with: validated ones, and `injected_values` by their keys.

        Raises `UsageError` if a value to inject is missing.
        """
        if self.plan is not None and (call := self.plan.call(args, kwargs, injected_values)) is not None:
            return call
        arguments = dict(self.sent.bind(*args, **kwargs).arguments)
        for name, key in self.injected.items():
            if key not in injected_values:
                raise UsageError(f"{name!r} needs the value {key!r}, which is not there to inject.")
            arguments[name] = injected_values[key]
        ordered = {name: arguments[name] for name in self.full.parameters if name in arguments}
        bound = inspect.BoundArguments(self.full, ordered)
        bound.apply_defaults()
        return bound.args, bound.kwargs


@dataclass(frozen=True, slots=True)
class _Plan:
    """How a handler without starred parameters is called, worked out once: `inspect` would do it for every message.

    `sent` are the names of what a message can give by position, `positional` and `named` those of the whole call.
    `unnamed` can't be given by name.
    """

    sent: tuple[str, ...]
    positional: tuple[str, ...]
    named: tuple[str, ...]
    unnamed: frozenset[str]
    injected: Mapping[str, str]

    @classmethod
    def of(cls, parameters: list[inspect.Parameter], injected: Mapping[str, str]) -> "_Plan | None":
        if any(parameter.kind in _STARRED for parameter in parameters):
            return None
        positional = tuple(p.name for p in parameters if p.kind is not _PARAMETER.KEYWORD_ONLY)
        return cls(
            sent=tuple(name for name in positional if name not in injected),
            positional=positional,
            named=tuple(p.name for p in parameters if p.kind is _PARAMETER.KEYWORD_ONLY),
            unnamed=frozenset(p.name for p in parameters if p.kind is _PARAMETER.POSITIONAL_ONLY),
            injected=injected,
        )

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any], values: Mapping[str, Any]) -> Arguments | None:
        """The call, or None if a value is missing, given twice or unknown: `inspect` says best what is wrong."""
        found = {**dict(zip(self.sent, args, strict=False)), **kwargs}
        if len(args) > len(self.sent) or len(found) != len(args) + len(kwargs) or self.unnamed & kwargs.keys():
            return None
        try:
            found.update([(name, values[key]) for name, key in self.injected.items()])
            if len(found) != len(self.positional) + len(self.named):
                return None
            return tuple([found[name] for name in self.positional]), {name: found[name] for name in self.named}
        except KeyError:
            return None


# -- reading a handler -------------------------------------------------------------------------------------------------


def _name(handler: object) -> str:
    """The handler as errors call it."""
    return str(getattr(handler, "__qualname__", None) or handler)


def _signature(handler: Handler) -> inspect.Signature:
    try:
        return inspect.signature(handler)
    except (TypeError, ValueError) as error:
        raise SignatureError(
            f"{_name(handler)} shows no signature, the schema of its messages. Wrap it in a function."
        ) from error


def _refuse_unawaited(handler: Handler) -> None:
    """Calling such a function runs nothing: the job would be done without any effect."""
    plain = inspect.unwrap(handler)
    for is_kind, what in (
        (inspect.iscoroutinefunction, "a coroutine function"),
        (inspect.isasyncgenfunction, "an asynchronous generator"),
        (inspect.isgeneratorfunction, "a generator"),
    ):
        if is_kind(plain):
            raise SignatureError(f"{_name(handler)} is {what}: a call would run nothing. Use a function.")


def _hint(handler: Handler, parameter: inspect.Parameter) -> Any:
    """The type of a parameter. Names in strings are resolved."""
    if parameter.annotation is _PARAMETER.empty:
        return Any
    if type(parameter.annotation) is type:
        return parameter.annotation  # nothing to resolve
    target: Any = inspect.unwrap(getattr(handler, "func", handler))
    names = getattr(target, "__globals__", None) or getattr(type(target).__call__, "__globals__", {})
    holder: Any = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
    try:
        return typing.get_type_hints(holder, globalns=names, include_extras=True)[parameter.name]
    except Exception as error:
        raise SignatureError(
            f"{_name(handler)}: the annotation of {parameter.name!r}, {parameter.annotation!r}, cannot be "
            f"resolved ({error}). Import or define the name at module level, not under TYPE_CHECKING or in "
            "a function."
        ) from error


def _return_hint(handler: Handler, whole: inspect.Signature) -> Any:
    try:
        return _hint(handler, _PARAMETER("returns", _PARAMETER.KEYWORD_ONLY, annotation=whole.return_annotation))
    except SignatureError:
        return Any


def _one_of(
    several: type | None, handler: Handler, parameters: list[inspect.Parameter]
) -> tuple[list[inspect.Parameter], inspect.Parameter | None]:
    """The parameters as one message fills them, and the one that takes the values of several."""
    taker = next((p for p in parameters if several in (p.annotation, typing.get_origin(p.annotation))), None)
    if several is None or taker is None:
        return parameters, None
    kind = several.__name__
    if not typing.get_args(taker.annotation) or taker.kind in _STARRED or taker.default is not _PARAMETER.empty:
        raise SignatureError(
            f"{_name(handler)}: write {taker.name}: {kind}[…], without a star or a default, and in the brackets the "
            "type of what one message carries."
        )
    one = taker.replace(annotation=typing.get_args(taker.annotation)[0])
    return [one if p is taker else p for p in parameters], one


def _instance(hint: Any, objects: tuple[type, ...]) -> Any:
    instance_of: Any = pydantic.InstanceOf
    return instance_of[hint] if isinstance(hint, type) and issubclass(hint, objects) else hint


def _key(parameter: inspect.Parameter, injected: Mapping[type, str]) -> str | None:
    """The key of the value to inject for this parameter; None if a message carries it."""
    hint = parameter.annotation
    if typing.get_origin(hint) is typing.Annotated:
        hint = typing.get_args(hint)[0]
    return injected.get(hint) if isinstance(hint, type) else None


def _refuse_unannotated(
    handler: Callable[..., Any], parameters: list[inspect.Parameter], injected: Mapping[type, str]
) -> None:
    """A `session` without a type would be expected in every message, and every message would be refused."""
    for parameter in parameters:
        if parameter.annotation is Any and parameter.name in injected.values():
            kind = next(kind.__name__ for kind, key in injected.items() if key == parameter.name)
            raise SignatureError(
                f"{_name(handler)}: the parameter {parameter.name!r} has no type, so it would be expected in the "
                f"message. To have it injected, write {parameter.name}: {kind}."
            )


def _adapters(handler: Handler | None, sent: Iterable[inspect.Parameter]) -> dict[str, Adapter]:
    """pydantic's adapter for each parameter alone; of `**more: Unpack[…]` for each key."""
    hints: dict[str, Any] = {}
    for parameter in sent:
        hint = parameter.annotation
        if parameter.kind is _PARAMETER.VAR_KEYWORD and "Unpack" in str(typing.get_origin(hint)):
            hints |= typing.get_type_hints(*typing.get_args(hint))
        else:
            hints[parameter.name] = hint
    return {name: _schema(handler, repr(name), hint) for name, hint in hints.items()}


def _adapter(handler: Handler, sent: inspect.Signature) -> Adapter:
    """pydantic's validator for all arguments."""

    def collect(*args: Any, **kwargs: Any) -> ArgsKwargs:
        return ArgsKwargs(args, kwargs)

    collect.__signature__ = sent  # type: ignore[attr-defined]
    collect.__annotations__ = {p.name: p.annotation for p in sent.parameters.values()}
    return _schema(handler, "its parameters", collect)


def _schema(handler: Handler | None, what: str, annotation: Any) -> Adapter:
    try:
        adapter = pydantic.TypeAdapter(annotation)
        if not getattr(adapter, "pydantic_complete", True):  # pydantic < 2.10 has raised already
            adapter.rebuild(raise_errors=True)
        return adapter
    except Exception as error:
        raise SignatureError(
            f"{_name(handler)}: pydantic cannot make a schema of {what} ({str(error).splitlines()[0]}). "
            "Annotate it with a type that a message can carry (a number, str, list, dict, date, dataclass, "
            "pydantic model, …), or with exactly a type that is injected, such as Session: neither optional "
            "nor a subclass."
        ) from error


# -- what does not fit, in words for the operator who finds the dead letter --------------------------------------------


def wrong_shape(args: object, kwargs: object, injected: Iterable[str]) -> InvalidPayload | None:
    """What is wrong before any type hint counts: foreign producers send anything as arguments."""
    plain = type(args) in (list, tuple) and type(kwargs) is dict
    if not plain and (problem := _not_containers(args, kwargs)) is not None:
        return problem
    for key in cast(Mapping[Any, Any], kwargs):
        if type(key) is str and key.isidentifier():
            continue
        if not isinstance(key, str) or clean(key) != key:
            return _wrong("kwargs", "shape", f"{key!a} cannot be the name of an argument")
    for name in injected:
        if name in cast(Mapping[Any, Any], kwargs):
            return _wrong(name, "injected", "is injected by the harness; a message must not carry it")
    return None


def _not_containers(args: object, kwargs: object) -> InvalidPayload | None:
    if not isinstance(args, Sequence) or isinstance(args, str | bytes | bytearray):
        return _wrong("args", "shape", f"the positional arguments must be a list, not {type_name(args)}")
    if not isinstance(kwargs, Mapping):
        return _wrong("kwargs", "shape", f"the keyword arguments must be an object, not {type_name(kwargs)}")
    return None


def _invalid(error: pydantic.ValidationError, sent: inspect.Signature) -> InvalidPayload:
    """pydantic's findings in terms of the parameters. Without the values: the dead letter has the body."""
    positional = [
        p.name
        for p in sent.parameters.values()
        if p.kind in (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    ]
    return _invalid_payload(
        [
            {
                "argument": _argument(found["loc"], positional),
                "type": found["type"],
                "message": bounded(found["msg"], 1000),
            }
            for found in error.errors(include_url=False, include_context=False, include_input=False)
        ]
    )


def _argument(loc: tuple[int | str, ...], positional: list[str]) -> str:
    """`order.lines.0.price`: pydantic knows a positional argument by its number only."""
    first, *rest = loc or ("arguments",)
    if isinstance(first, int):
        first = positional[first] if first < len(positional) else f"positional argument {first + 1}"
    return bounded(".".join(str(part) for part in (first, *rest)), _NAME_BYTES)


def _wrong(argument: str, kind: str, message: str) -> InvalidPayload:
    return _invalid_payload([{"argument": argument, "type": kind, "message": bounded(message, 1000)}])


def _invalid_payload(errors: list[dict[str, Any]]) -> InvalidPayload:
    lines = [f"{found['argument']}: {found['message']}" for found in errors[:_MOST_NAMED]]
    if len(errors) > _MOST_NAMED:
        lines.append(f"and {len(errors) - _MOST_NAMED} more")
    return InvalidPayload("the arguments do not fit the handler: " + "; ".join(lines), errors[:_MOST_NAMED])
