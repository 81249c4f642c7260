"""Do two messages under one id have the same content? One may pass by position what the other passes by name.

A fence keeps the digest of the arguments as they first came. A later message has the same content if one of the ways to
write its arguments has that digest. So no stored digest depends on the handler's signature, which may change.
"""

import inspect
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import combinations, islice
from typing import Any, NamedTuple
from uuid import UUID

from harness.core.message import Message, digest, job_key
from harness.core.serialization import Adapter, rewrite, rewrite_briefly, typed
from harness.core.text import safe_repr
from harness.core.validation import Signature
from harness.deprecated.digests import former_spellings

#: A header. The job stands for a time at which it was due, and comes again if several beats have noticed that.
FIRING = "harness_firing"
_PARAMETER = inspect.Parameter
#: Values of which every process makes the same text; the `repr` of others may hold an address.
_STABLE = (str, bytes, int, float, type(None), date, time, timedelta, Decimal, UUID)
#: So many ways to write the arguments are tried; a handler with many defaults has more.
_MOST_FORMS = 512
#: The search for a digest stored by an earlier release hashes about this many characters at most.
_FORMER_BUDGET = 1_000_000
_ID_DIGITS = 16


@dataclass(frozen=True)
class Forms:
    """Compares the content of messages as their handlers would get it. If it can't, the digest alone counts.

    `signature(task)`: that of the task's handler, None if the task is unknown. `read(message)`: its `(args, kwargs)`;
    may raise.
    """

    signature: Callable[[str], Signature | None] = lambda task: None
    read: Callable[[Message], tuple[Sequence[Any], Mapping[str, Any]]] = lambda message: ((), {})

    def is_same(self, task: str, message: Message, known: bytes) -> bool:
        """Is `known` the digest of the message's content, written in another form?"""
        found = self._arguments(task, message)
        return found is not None and same_content(known, *found)

    def digest_of(self, task: str, message: Message) -> bytes | None:
        """`named_digest` of the message's content, None if it can't be told."""
        found = self._arguments(task, message)
        return None if found is None else named_digest(*found)

    def _arguments(self, task: str, message: Message) -> tuple[Signature, Sequence[Any], Mapping[str, Any]] | None:
        signature = self.signature(task)
        if signature is None:
            return None
        try:
            args, kwargs = self.read(message)
        except Exception:
            return None
        return (signature, args, kwargs) if isinstance(kwargs, Mapping) else None


def same_content(known: bytes, signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Is `known` the digest of these arguments in any form?

    Also true for values whose text differs from process to process: their digest means nothing.
    """
    if not _is_stable([args, kwargs]):
        return True
    for sent, given in (
        (signature.written, (tuple(args), dict(kwargs))),
        (signature.written, signature.each(args, kwargs, rewrite)),
        (signature.written, signature.each(args, kwargs, rewrite_briefly)),
        # Earlier releases sent a time or a UUID as kombu marks it, and it came as such.
        (signature.sent, signature.each(args, kwargs, _as_marked)),
    ):
        try:
            if any(digest(*form) == known for form in _forms(sent, *given)):
                return True
        except (TypeError, ValueError):  # they do not fit the handler: there is one way to write them
            return digest(args, kwargs) == known
    forms = (form for given in _former_arguments(signature, args, kwargs) for form in _forms(signature.sent, *given))
    return any(digest(*form) == known for form in islice(forms, _search_limit(args, kwargs)))


def _former_arguments(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterator[tuple[tuple[Any, ...], dict[str, Any]]]:
    """Yield the arguments in the spellings in which release d6581f3 may have sent them."""
    spellings = former_spellings((tuple(args), dict(kwargs)), signature.each(args, kwargs, typed))
    with suppress(Exception):  # a model's own __eq__ or computed field may raise anything
        for positional, named in islice(spellings, _search_limit(args, kwargs)):
            yield tuple(positional), named


def _search_limit(args: Sequence[Any], kwargs: Mapping[str, Any]) -> int:
    return max(16, min(4 * _MOST_FORMS, _FORMER_BUDGET // len(safe_repr([args, kwargs]))))


def _as_marked(adapter: Adapter, value: Any) -> Any:
    given = typed(adapter, value)
    if isinstance(given, datetime):
        given = datetime.fromisoformat(given.isoformat())  # pydantic's time zones have another `repr`
    return given if _is_stable(given) else value


def named_digest(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """The digest of these arguments by name and without defaults: the same however they are written."""
    try:
        named = _Named.of(signature.written, *signature.each(args, kwargs, rewrite))
    except (TypeError, ValueError):
        named = None
    if named is None:
        return digest(args, kwargs)
    return digest([], {name: value for name, value in named.full.items() if name not in named.optional} | named.more)


def digest_of_firing(message: Message) -> bytes | None:
    """That of no arguments for a job whose arguments beat works out when it sends it; None for any other.

    Two beats may come to different ones. It is one job all the same.
    """
    return digest((), {}) if message.headers.get(FIRING) else None


def digest_of_json(message: Message) -> bytes | None:
    """The digest of a plain JSON message's arguments, without Celery; None for any other message."""
    if (firing := digest_of_firing(message)) is not None:
        return firing
    body = message.body
    if message.content_type != "application/json" or message.headers.get("compression") or b"__type__" in body:
        return None
    if b"\\u005" in body:  # kombu's mark of a type of its own, in disguise
        return None
    try:
        payload = json.loads(body.decode("utf-8"))
        if isinstance(payload, dict):
            return digest(payload.get("args") or (), payload.get("kwargs") or {}) if "task" in payload else None
        args, kwargs, _ = payload
        return digest(args, kwargs) if isinstance(args, list) and isinstance(kwargs, dict) else None
    except (ValueError, TypeError, RecursionError):
        return None


def conflict_id(job_id: str, other: bytes) -> str:
    """The id of the content with the digest `other`, if `job_id` stands for another content."""
    return job_key(f"{job_id}#{other.hex()[:_ID_DIGITS]}", b"")


class _Named(NamedTuple):
    """Arguments by name, defaults filled in. `optional`: equal to their default. `more`: those of `**kwargs`."""

    parameters: list[inspect.Parameter]
    full: dict[str, Any]
    optional: list[str]
    more: dict[str, Any]

    @classmethod
    def of(cls, sent: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> "_Named | None":
        """None for arguments behind a star, which have no name. Raises TypeError if they do not fit."""
        given = sent.bind(*args, **kwargs).arguments
        parameters = sent.parameters.values()
        if any(p.kind is _PARAMETER.VAR_POSITIONAL and given.get(p.name) for p in parameters):
            return None
        more: dict[str, Any] = next((given.get(p.name, {}) for p in parameters if p.kind is _PARAMETER.VAR_KEYWORD), {})
        single = [p for p in parameters if p.kind not in (_PARAMETER.VAR_POSITIONAL, _PARAMETER.VAR_KEYWORD)]
        full = {p.name: given.get(p.name, p.default) for p in single}
        optional = [p.name for p in single if p.default is not _PARAMETER.empty and _equal(full[p.name], p.default)]
        return cls(single, full, optional, more)


def _forms(
    sent: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Iterator[tuple[list[Any], dict[str, Any]]]:
    given = _Named.of(sent, args, kwargs)
    if given is None:
        return
    made = 0
    for left_out in _subsets(given.optional):
        named = {name: value for name, value in given.full.items() if name not in left_out}
        positional: list[Any] = []
        for parameter in (*given.parameters, None):
            yield [*positional], named | given.more
            made += 1
            if made == _MOST_FORMS:
                return
            if parameter is None or parameter.kind is _PARAMETER.KEYWORD_ONLY or parameter.name not in named:
                break
            positional.append(named.pop(parameter.name))


def _subsets(names: Sequence[str]) -> Iterator[frozenset[str]]:
    """The likely ones first: nothing, then everything."""
    for size in dict.fromkeys((0, len(names), *range(len(names)))):
        for chosen in combinations(names, size):
            yield frozenset(chosen)


def _equal(one: object, other: object) -> bool:
    return digest([one], {}) == digest([other], {})


def _is_stable(value: object) -> bool:
    todo: list[object] = [value]
    for _ in range(1_000_000):
        if not todo:
            return True
        item = todo.pop()
        inside: Iterable[object] = ()
        if isinstance(item, Mapping):
            inside = (*item.keys(), *item.values())
        elif isinstance(item, list | tuple | set | frozenset):
            inside = item
        elif not isinstance(item, _STABLE):
            return False
        todo.extend(inside)
    return False
