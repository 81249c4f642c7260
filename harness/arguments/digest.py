"""Decide whether two messages with the same job ID have the same arguments.

A fence stores the digest of the arguments as they first arrived. A later message is a duplicate if any equivalent form
of its arguments (positional or keyword, with or without defaults) has that digest. Stored digests therefore do not
depend on the handler's signature, which may change.
"""

import inspect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import combinations, islice
from typing import Any, NamedTuple
from uuid import UUID

from harness.arguments import marks
from harness.arguments.former_digests import CALLER_DIGEST, ORIGINAL_DIGEST, former_spellings, link_digests
from harness.arguments.message import Message, digest, job_key
from harness.arguments.serialization import (
    Adapter,
    rewrite,
    rewrite_as_sent,
    rewrite_thawed,
    rewrite_without_defaults,
    rewrite_without_factories,
    typed,
)
from harness.arguments.validation import Signature
from harness.core.levels import is_builtin
from harness.core.text import safe_repr

#: The header that marks a scheduled run, which several beat processes may send.
FIRING = "harness_firing"
_PARAMETER = inspect.Parameter
#: Types whose `repr` is the same in every process. Other reprs may contain a memory address.
_STABLE = (str, bytes, int, float, type(None), date, time, timedelta, Decimal, UUID)
#: Maximum number of argument forms to try. A handler with many defaults has more.
_MAX_FORMS = 512
#: The search for a digest stored by an earlier release hashes about this many characters at most.
_FORMER_BUDGET = 1_000_000
#: A value counts as cyclic once a walk has reached this many items for a second time.
_MAX_REVISITED = 1_000_000
_ID_DIGITS = 16


@dataclass(frozen=True)
class ArgumentForms:
    """Compare messages by the arguments that their handler would receive.

    Attributes:
        signature: Returns a task's signature, or None for an unknown task.
        read: Decodes a message into `(args, kwargs)`. If it raises, only identical digests match.
        drops_conflicts: Returns whether a task's job ID alone decides, so that any arguments are the same.
    """

    signature: Callable[[str], Signature | None] = lambda task: None
    read: Callable[[Message], tuple[Sequence[Any], Mapping[str, Any]]] = lambda message: ((), {})
    drops_conflicts: Callable[[str], bool] = lambda task: False

    def is_same(self, task: str, message: Message, known: bytes) -> bool:
        """Return whether `known` is the digest of an equivalent form of the message's arguments."""
        if self.drops_conflicts(task):
            return True
        if (found := self._arguments(task, message)) is None:
            return False
        if links := [message.headers[name] for name in (ORIGINAL_DIGEST, CALLER_DIGEST) if name in message.headers]:
            own = {digest(*found[1:]), digest(*marks.detach(*found[1:])[:2])}
            if any(link_digests(known, each) in links for each in own):
                return True
        return arguments_match(known, *found)

    def digest_of(self, task: str, message: Message) -> bytes | None:
        """Return the `named_digest` of the message's arguments, or None if they cannot be read."""
        found = self._arguments(task, message)
        return None if found is None else named_digest(*found)

    def former_conflict_ids(self, task: str, job_id: str, message: Message) -> list[str]:
        """Return the IDs under which 0.1.0 (schema 0005) may have recorded this message as a conflict."""
        if (found := self._arguments(task, message)) is None:
            return []
        signature, args, kwargs = found
        spellings = [(args, kwargs), *_former_arguments(*found)]
        return [conflict_id(job_id, _digest_by_name(signature.sent, *each) or digest(*each)) for each in spellings]

    def _arguments(self, task: str, message: Message) -> tuple[Signature, Sequence[Any], Mapping[str, Any]] | None:
        signature = self.signature(task)
        if signature is None:
            return None
        try:
            args, kwargs = self.read(message)
        except Exception:
            return None
        return (signature, args, kwargs) if isinstance(kwargs, Mapping) else None


def arguments_match(known: bytes, signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether `known` is the digest of any equivalent form of these arguments.

    Values whose `repr` differs between processes always match, because their digest is meaningless.
    """
    if not _is_stable([args, kwargs]):
        return True
    for sent, given in _rewrite_arguments(signature, args, kwargs):
        try:
            if any(digest(*form) == known for form in _forms(sent, *given)):
                return True
        except TypeError, ValueError:  # the arguments do not match the signature, so there are no other forms
            return known in (digest(args, kwargs), digest(*marks.map_call(_without_marks, args, kwargs)))
    forms = (form for given in _former_arguments(signature, args, kwargs) for form in _forms(signature.sent, *given))
    return any(digest(*form) == known for form in islice(forms, _search_limit(args, kwargs)))


def _rewrite_arguments(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterator[tuple[inspect.Signature, tuple[Any, Any]]]:
    """Yield the arguments as each kind of producer writes them, with their signature. The cheapest come first."""
    yield signature.thawed, (tuple(args), dict(kwargs))
    yield signature.thawed, marks.map_call(_without_marks, args, kwargs)
    if (edited := _with_stable_edits(signature, args, kwargs)) is not None:
        yield signature.thawed, edited
    for convert in (rewrite, rewrite_as_sent, rewrite_without_defaults, rewrite_without_factories):
        yield signature.thawed, signature.each(args, kwargs, convert)
    if signature.has_factories:  # the first sender had the model, and this one has not
        yield signature.thawed, signature.fill_defaults(*signature.copy(args, kwargs))
    if not is_builtin([args, kwargs]):
        yield signature.thawed, signature.each(args, kwargs, rewrite_thawed)
    # Earlier releases sent datetimes and UUIDs with kombu's type markers, so they arrived as Python objects.
    yield signature.sent, signature.each(args, kwargs, _as_kombu_value)


def _with_stable_edits(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, Any] | None:
    """Return the arguments as `enqueue` stores them, if a validator may add to them in place."""
    edited = signature.copy(args, kwargs)
    if edited[0] is args:
        return None
    with suppress(Exception):  # a validator may raise anything
        signature.check(*edited)
    return tuple(edited[0]), dict(edited[1])


def _without_marks(value: Any, levels: int = 20) -> Any:
    """Return an argument as earlier releases read and sent it. A signature inside it has marks in its options."""
    if levels and isinstance(value, dict):
        return {key: _without_marks(part, levels - 1) for key, part in value.items() if key != marks.MARKS}
    return [_without_marks(part, levels - 1) for part in value] if levels and isinstance(value, list) else value


def _former_arguments(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterator[tuple[tuple[Any, ...], dict[str, Any]]]:
    """Yield the arguments in the spellings in which 0.1.0 (schema 0005) may have sent them."""
    with suppress(Exception):  # a model's own __eq__ or computed field may raise anything
        spellings = former_spellings((tuple(args), dict(kwargs)), signature.each(args, kwargs, typed))
        for positional, named in islice(spellings, _search_limit(args, kwargs)):
            yield tuple(positional), named


def _search_limit(args: Sequence[Any], kwargs: Mapping[str, Any]) -> int:
    return max(32, min(4 * _MAX_FORMS, _FORMER_BUDGET // len(safe_repr([args, kwargs]))))


def _as_kombu_value(adapter: Adapter, value: Any) -> Any:
    given = typed(adapter, value)
    if isinstance(given, datetime):
        given = datetime.fromisoformat(given.isoformat())  # pydantic's time zones have a different repr
    return given if _is_stable(given) else value


def named_digest(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return a digest that equivalent forms share: arguments by name, without defaults.

    Unique keys and the IDs of conflicts derive from it, so it must not change.
    """
    with suppress(TypeError, ValueError):
        if named := _digest_by_name(signature.written, *signature.each(args, kwargs, rewrite)):
            return named
    return digest(args, kwargs)


def _digest_by_name(sent: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes | None:
    try:
        named = _BoundArguments.of(sent, tuple(args), dict(kwargs))
    except TypeError, ValueError:
        named = None
    if named is None:
        return None
    return digest([], {name: value for name, value in named.full.items() if name not in named.optional} | named.extra)


def scheduled_run_digest(message: Message) -> bytes | None:
    """Return a constant digest if beat computed the message's arguments, otherwise None.

    Two beat processes may compute different arguments for the same scheduled run.
    """
    return digest((), {}) if message.headers.get(FIRING) else None


def json_digest(message: Message) -> bytes | None:
    """Return the digest of a plain JSON message's arguments without using Celery, or None for other messages."""
    if (firing := scheduled_run_digest(message)) is not None:
        return firing
    body = message.body
    if message.content_type != "application/json" or message.headers.get("compression") or b"__type__" in body:
        return None
    if b"\\u005" in body:  # may be an escaped __type__
        return None
    try:
        payload = json.loads(body.decode("utf-8"))
        if isinstance(payload, dict):
            call = marks.attach(payload.get("args") or (), payload.get("kwargs") or {}, payload)
            return digest(*call) if "task" in payload else None
        args, kwargs = marks.attach(*payload)
        return digest(args, kwargs) if isinstance(args, list) and isinstance(kwargs, dict) else None
    except ValueError, TypeError, RecursionError:
        return None


def conflict_id(job_id: str, other: bytes) -> str:
    """Return the job ID for a message that reuses `job_id` with different arguments, whose digest is `other`."""
    return job_key(f"{job_id}#{other.hex()[:_ID_DIGITS]}", b"")


class _BoundArguments(NamedTuple):
    """A call's arguments by name.

    Attributes:
        parameters: The handler's parameters, without `*args` and `**kwargs`.
        full: The value of each parameter, including defaults.
        optional: The names of the arguments that equal their default.
        extra: The arguments collected by `**kwargs`.
    """

    parameters: list[inspect.Parameter]
    full: dict[str, Any]
    optional: list[str]
    extra: dict[str, Any]

    @classmethod
    def of(cls, sent: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _BoundArguments | None:
        """Bind the arguments, or return None if any go to `*args`. Raises TypeError if they do not fit."""
        given = sent.bind(*args, **kwargs).arguments
        parameters = sent.parameters.values()
        if any(p.kind is _PARAMETER.VAR_POSITIONAL and given.get(p.name) for p in parameters):
            return None
        extra: dict[str, Any] = next(
            (given.get(p.name, {}) for p in parameters if p.kind is _PARAMETER.VAR_KEYWORD), {}
        )
        single = [p for p in parameters if p.kind not in (_PARAMETER.VAR_POSITIONAL, _PARAMETER.VAR_KEYWORD)]
        full = {p.name: given.get(p.name, p.default) for p in single}
        optional = [p.name for p in single if p.default is not _PARAMETER.empty and _equal(full[p.name], p.default)]
        return cls(single, full, optional, extra)


def _forms(
    sent: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Iterator[tuple[list[Any], dict[str, Any]]]:
    given = _BoundArguments.of(sent, args, kwargs)
    if given is None:
        return
    count = 0
    for left_out in _subsets(given.optional):
        named = {name: value for name, value in given.full.items() if name not in left_out}
        positional: list[Any] = []
        for parameter in (*given.parameters, None):
            yield [*positional], named | given.extra
            count += 1
            if count == _MAX_FORMS:
                return
            if parameter is None or parameter.kind is _PARAMETER.KEYWORD_ONLY or parameter.name not in named:
                break
            positional.append(named.pop(parameter.name))


def _subsets(names: Sequence[str]) -> Iterator[frozenset[str]]:
    """Yield every subset, starting with the likeliest: the empty and the full one."""
    for size in dict.fromkeys((0, len(names), *range(len(names)))):
        for chosen in combinations(names, size):
            yield frozenset(chosen)


def _equal(one: object, other: object) -> bool:
    return digest([one], {}) == digest([other], {})


def _is_stable(value: object) -> bool:
    """Return whether `value` has the same digest in every process. A cyclic value does not."""
    todo: list[object] = [value]
    seen: set[int] = set()
    revisited = 0
    while todo and revisited < _MAX_REVISITED:
        item = todo.pop()
        if isinstance(item, _STABLE):
            continue
        if not isinstance(item, Mapping | list | tuple | set | frozenset):
            return False
        if id(item) in seen:
            revisited += len(item)
        seen.add(id(item))
        todo.extend((*item.keys(), *item.values()) if isinstance(item, Mapping) else item)
    return not todo
