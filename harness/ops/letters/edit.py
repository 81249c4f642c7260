"""Edit and replay: send a dead job as a new job with different arguments.

The new job's ID is derived from the old one, and it keeps the queue, headers and callbacks. The dead letter is closed
in the same transaction.
"""

import copy
import inspect
import json
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from celery.utils.saferepr import saferepr
from kombu.serialization import dumps, registry
from kombu.utils import json as kombu_json
from sqlalchemy.orm import Session

from harness.arguments import marks
from harness.arguments.masks import find_masks, refuse_masks
from harness.arguments.message import Message, build_view, digest, job_key, jsonable
from harness.arguments.numbers import settle_numbers
from harness.arguments.redaction import MASK
from harness.arguments.validation import Signature
from harness.brokers.messages import SENT_AT, decode_payload
from harness.core.errors import InvalidPayload, Refused
from harness.core.text import type_name
from harness.delivery.protocol import WAIT_MS
from harness.delivery.types import JobSpec
from harness.failures.reasons import ADVICE, NOT_EDITABLE, UNBUILT_ADVICE, is_unbuilt_callback
from harness.features.unique.values import EDITED
from harness.jobs.masking import Masker, without_values
from harness.maintenance.replay import (
    check_order,
    check_reason,
    check_unchanged,
    copy_once_fences,
    lock_dead_letter,
    mark_discarded,
    wake_key,
)
from harness.outcomes.outcome import Discarded
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.dead_letters import DeadLetter
from harness.store.inbox import Arrival

#: Headers that are not copied to the new message.
_DROPPED_HEADERS = ("eta", "expires", "compression", "argsrepr", "kwargsrepr", "retries")


class NotToEdit(Refused):
    """This dead letter's arguments cannot be edited."""


@dataclass(frozen=True, slots=True)
class Form:
    """The JSON schema of a job's arguments, and their current `values` by name.

    `masked_arguments` has a JSON pointer for each masked value.
    """

    task: str
    schema: dict[str, Any]
    values: dict[str, Any]
    masked_arguments: list[str]


def build_form(harness: Runtime, letter: DeadLetter) -> Form:
    """Return the form for a dead letter's arguments, with secrets masked. Raises NotToEdit."""
    spec = _spec(harness, letter)
    args, kwargs, _ = _payload(harness, letter)
    stored = {"args": list(args), "kwargs": dict(kwargs)}
    encoded = json.loads(kombu_json.dumps(stored, default=_encode))
    masked = Masker(harness, letter.task, encoded, letter.message.headers).arguments
    shown = _apply_masks(stored, masked)
    values = _by_name(spec.signature, shown["args"], shown["kwargs"])
    places = find_masks(values, _by_name(spec.signature, args, kwargs))
    return Form(letter.task, build_schema(spec.signature), values, places)


def _encode(value: Any) -> Any:
    try:
        return kombu_json.JSONEncoder().default(value)
    except TypeError:  # from another serializer
        return repr(value)


def _apply_masks(value: Any, masked: Any) -> Any:
    """Return `value` as plain JSON, with a mask wherever `masked` has one."""
    if isinstance(masked, str) and MASK in masked and masked != value:  # a partly masked string cannot be edited
        return MASK
    if isinstance(value, dict):
        pairs = zip(value.values(), masked.items(), strict=False)
        return {name: _apply_masks(item, mask) for item, (name, mask) in pairs}
    if isinstance(value, (list, tuple)):
        return [_apply_masks(item, mask) for item, mask in zip(value, masked, strict=True)]
    return value if isinstance(value, (str, int, float)) else jsonable(value)


def is_same(one: Any, other: Any) -> bool:
    """Compare JSON values strictly: 1, 1.0 and true all differ, and NaN equals itself."""
    return _canonical(one) == _canonical(other)


def _canonical(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=repr)


def get_changed_names(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return the names of the arguments that were added, removed or changed."""
    return [name for name in {**before, **after} if not is_same(before.get(name, ...), after.get(name, ...))]


def _restore(given: Any, shown: Any, stored: Any) -> Any:
    """Return `given`, with the stored value in every place that still has the value that the form showed."""
    if is_same(given, shown):
        return stored
    if isinstance(given, dict) and isinstance(shown, dict):
        keys = dict(zip(shown, stored, strict=False))  # the form shows every key as a string
        return {
            keys.get(name, name): _restore(item, shown.get(name), stored.get(keys.get(name, name)))
            for name, item in given.items()
        }
    if isinstance(given, list) and isinstance(shown, list) and MASK not in repr(given):
        return _restore_items(given, shown, stored)
    if isinstance(given, list) and isinstance(shown, list) and len(given) == len(shown):
        # Several changed items may have been reordered, which would attach secrets to the wrong ones.
        changed = sum(not is_same(*pair) for pair in zip(given, shown, strict=True))
        if changed == 1:
            return [_restore(*items) for items in zip(given, shown, stored, strict=True)]
    return given


def _restore_items(given: list[Any], shown: list[Any], stored: Sequence[Any]) -> list[Any]:
    """Restore a list without masks. An item that only moved keeps its stored type, such as Decimal or UUID."""
    originals = dict(zip(map(_canonical, shown), stored, strict=True))
    items = []
    for index, item in enumerate(given):
        if index < len(shown) and is_same(item, shown[index]):
            items.append(stored[index])
        elif (key := _canonical(item)) in originals:
            items.append(originals[key])
        elif shown and isinstance(item, (dict, list)):
            source = _find_source(item, index, shown)
            items.append(_restore(item, shown[source], stored[source]))
        else:
            items.append(item)
    return items


def _find_source(item: Any, index: int, originals: Sequence[Any]) -> int:
    """Return the former index of an item that may have moved: that of the most similar one, and then the nearest."""
    if index < len(originals) and originals[index] == item:
        return index
    return max((_count_shared(item, old), -abs(at - index), at) for at, old in enumerate(originals))[-1]


def _pair_keys(stored: Any, edited: Any) -> dict[Any, Any]:
    """Map each key or index of an edited container to the one that it had."""
    if isinstance(stored, dict) and isinstance(edited, dict):
        return {key: key for key in edited if key in stored}
    if stored and isinstance(stored, list) and isinstance(edited, list):
        return dict(enumerate(_find_sources(edited, stored)))
    return {}


def _find_sources(items: list[Any], originals: list[Any]) -> Iterator[int]:
    """Yield the former index of each item. Only one that was changed is compared with all the originals."""
    places: dict[str, list[int]] = {}
    for index, original in enumerate(originals):
        places.setdefault(repr(original), []).append(index)
    for index, item in enumerate(items):
        if equal := places.get(repr(item)):
            after = bisect_left(equal, index)
            yield max((-abs(at - index), at) for at in equal[max(after - 1, 0) : after + 1])[-1]
        else:
            yield _find_source(item, index, originals)


def _keep_marks(stored: Any, edited: Any, levels: int) -> Any:
    """Mark the edited arguments like the stored ones. Those of `*args` and `**kwargs` are on the second level."""
    if (found := marks.get_marks(stored)) is not None:
        return marks.mark(edited, _keep_unedited(stored, edited, found))
    if isinstance(stored, list) and not marks.has_marks(stored, {}):
        return edited
    edited = copy.copy(edited)
    for key, source in _pair_keys(stored, edited).items() if levels else ():
        edited[key] = _keep_marks(stored[source], edited[key], levels - 1)
    return edited


def _keep_unedited(stored: Any, edited: Any, found: marks.Marks) -> marks.Marks:
    """Return the marks that still hold. A field stays unset unless its value was changed."""
    if not found or stored == edited:
        return found
    aliases = found.get("aliases", {})
    names = {alias: name for name, alias in aliases.items()}
    kept: marks.Marks = {**found, "unset": [], "parts": {}}
    kept.pop("generated", None)
    for key, source in _pair_keys(stored, edited).items():
        name = names.get(key, str(key))
        if name in found.get("unset", ()) and stored[source] == edited[key]:
            kept["unset"].append(name)
        if part := found.get("parts", {}).get(names.get(source, str(source))):
            kept["parts"][name] = _keep_unedited(stored[source], edited[key], part)
    return kept


def _count_shared(one: Any, other: Any) -> int:
    """Return the number of scalars that two JSON values have in the same place."""
    if isinstance(one, dict) and isinstance(other, dict):
        return sum(_count_shared(one[name], other[name]) for name in one.keys() & other.keys())
    if isinstance(one, list) and isinstance(other, list):
        return sum(map(_count_shared, one, other, strict=False))
    return int(one == other)


def edit(
    harness: Runtime,
    letter_id: int,
    arguments: Mapping[str, Any],
    actor: str,
    reason: str,
    *,
    literal: Collection[str] = (),
    out_of_order: bool = False,
    seen: int | None = None,
    then: Callable[[Session, str], None] | None = None,
) -> str:
    """Send an open dead letter as a new job with these arguments, and return the new job's ID.

    Values that equal those from `build_form`, including masks, keep their stored value. Any other mask is refused,
    outside the `literal` places. The other keywords are as for `replay`. Raises InvalidPayload, NotToEdit, another
    `Refused` error or DatabaseUnavailable. An error changes nothing.
    """
    reason, store, service = check_reason(reason), harness.store, harness.settings.service
    with lock_dead_letter("edit", harness.database, store, service, letter_id, WAIT_MS) as locked:
        letter = locked.letter
        session = locked.session
        if locked.done:
            raise NotToEdit(f"The job of dead letter {letter_id} has already succeeded. A replay only closes it.")
        check_unchanged(letter, seen)
        if not out_of_order:
            check_order(session, store, letter)
        shown = build_form(harness, letter).values
        arguments = _settle_numbers(harness, letter, arguments)
        arrival = _build_job(harness, letter, arguments, shown, literal)
        mark_discarded(store, locked, actor, f"replaced by job {arrival.job_id}: {reason}")
        if letter.sequence is not None:
            sequence = store.order.get_sequence(session, letter_id)
            arrival = replace(arrival, sequence=letter.sequence if sequence is None else sequence)
        if not store.inbox.add(session, arrival):
            raise NotToEdit(f"A job {arrival.job_id!r} already exists.")
        copy_once_fences(session, store, letter, arrival)
        # Sealed entries cannot be erased, so they name the arguments but hold no values.
        contents = {
            "before": without_values(build_view(letter.message)),
            "after": without_values(build_view(arrival.message)),
            "changed": jsonable(get_changed_names(shown, arguments)),
            "job_id": arrival.job_id,
        }
        store.dead_letters.audit_action(session, letter, actor, Action.edited, reason, **contents)
        if then is not None:
            then(session, arrival.job_id)
    wake_key(harness.database, store, letter)
    harness.events.emit(Discarded(letter_id, actor, service))
    return arrival.job_id


def validate_edit(
    harness: Runtime, letter: DeadLetter, arguments: Mapping[str, Any], literal: Collection[str] = ()
) -> None:
    """Raise InvalidPayload or Refused if `edit` would reject these arguments."""
    arguments = _settle_numbers(harness, letter, arguments)
    _build_job(harness, letter, arguments, build_form(harness, letter).values, literal)


def _settle_numbers(harness: Runtime, letter: DeadLetter, arguments: Mapping[str, Any]) -> Any:
    signature = _spec(harness, letter).signature
    return settle_numbers(dict(arguments), lambda trial: signature.check(*_call(signature, trial)))


def build_schema(signature: Signature) -> dict[str, Any]:
    """Return the JSON schema of a handler's arguments, keyed by name."""
    properties: dict[str, Any] = {}
    definitions: dict[str, Any] = {}
    required = []
    for name, parameter in signature.sent.parameters.items():
        if name not in signature.adapters:  # `**more: Unpack[…]`: its keys have adapters of their own
            continue
        try:
            schema = signature.adapters[name].json_schema(mode="validation")
        except Exception:  # not expressible in JSON schema, so accept any value
            schema = {}
        definitions |= schema.pop("$defs", {})
        if parameter.kind is parameter.VAR_POSITIONAL:
            schema = {"type": "array", "items": schema}
        elif parameter.kind is parameter.VAR_KEYWORD:
            schema = {"type": "object", "additionalProperties": schema}
        elif parameter.default is parameter.empty:
            required.append(name)
        properties[name] = schema
    made: dict[str, Any] = {"type": "object", "properties": properties, "required": required}
    return made | ({"$defs": definitions} if definitions else {})


def _spec(harness: Runtime, letter: DeadLetter) -> JobSpec:
    """Return a dead letter's job. Raises NotToEdit if it is unknown, or if a second job would be unsafe."""
    if is_unbuilt_callback(letter.reason, letter.fingerprint):
        raise NotToEdit(f"{UNBUILT_ADVICE.said}, so it has no message to edit. {UNBUILT_ADVICE.do}")
    if letter.reason in NOT_EDITABLE:
        raise NotToEdit(f"{ADVICE[letter.reason].said}: its arguments cannot be edited. {ADVICE[letter.reason].do}")
    if (spec := harness.jobs().get(letter.task)) is None:
        raise NotToEdit(
            f"This app has no job {letter.task!r} to validate the arguments. Replay it with --to-task instead."
        )
    return spec


def _payload(harness: Runtime, letter: DeadLetter) -> tuple[Sequence[Any], Mapping[str, Any], Any]:
    """Decode the message into args, kwargs and Celery's embedded canvas."""
    try:
        args, kwargs, embed = decode_payload(letter.message, harness.accepts)
        return *marks.attach(list(args), dict(kwargs), embed), embed
    except Exception as error:
        text = "The message cannot be decoded, so it cannot be edited. Have the producer resend it, then discard."
        raise NotToEdit(text) from error


def _by_name(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Name every argument, even if the call does not fit the handler. A surplus positional one is `#<position>`."""
    try:
        bound = signature.sent.bind_partial(*args, **kwargs).arguments
        return {name: list(value) if isinstance(value, tuple) else value for name, value in bound.items()}
    except TypeError:
        parameters = signature.sent.parameters.values()
    names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    rest = next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), None)
    named: dict[str, Any] = {}
    for index, value in enumerate(args):
        if index >= len(names) and rest is not None and rest not in kwargs:
            named.setdefault(rest, []).append(value)
        else:
            named[names[index] if index < len(names) and names[index] not in kwargs else f"#{index + 1}"] = value
    return named | dict(kwargs)


def _call(signature: Signature, arguments: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Convert named arguments to a call. Unknown names are left for validation to reject."""
    args: list[Any] = []
    kwargs = dict(arguments)
    parameters = signature.sent.parameters.values()
    rest = next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), None)
    for each in parameters:
        if each.kind is inspect.Parameter.VAR_KEYWORD and isinstance(kwargs.get(each.name), Mapping):
            kwargs |= kwargs.pop(each.name)
        elif each.name not in kwargs:
            continue
        elif each.kind is inspect.Parameter.VAR_POSITIONAL:
            values = kwargs.pop(each.name)
            args += values if isinstance(values, (list, tuple)) else [values]
        elif each.kind is inspect.Parameter.POSITIONAL_ONLY or (
            each.kind is inspect.Parameter.POSITIONAL_OR_KEYWORD and kwargs.get(rest or "")
        ):
            args.append(kwargs.pop(each.name))
    return args, kwargs


def _validate(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    try:
        signature.check(args, kwargs)
    except InvalidPayload:
        raise
    except Exception as error:  # its message may contain a masked value
        raise NotToEdit(
            f"A validator raised {type_name(error)} for these arguments. Correct them, or fix it."
        ) from error


def _build_job(
    harness: Runtime, letter: DeadLetter, arguments: Mapping[str, Any], shown: dict[str, Any], literal: Collection[str]
) -> Arrival:
    """Build the new job. Raises InvalidPayload or MaskSent."""
    spec = _spec(harness, letter)
    old_args, old_kwargs, embed = _payload(harness, letter)
    stored = _by_name(spec.signature, old_args, old_kwargs)
    edited = _restore(dict(arguments), shown, stored)
    refuse_masks(edited, {*literal, *find_masks(stored)})
    args, kwargs = _call(spec.signature, _keep_marks(stored, edited, levels=2))
    _validate(spec.signature, args, kwargs)
    job_id = job_key(f"{letter.job_id[:200]}~{letter.id}", b"")
    serializer = registry.type_to_name.get(letter.message.content_type, "json")
    content_type, encoding, body = dumps(list(marks.pack(args, kwargs, embed)), serializer=serializer)
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    headers = {name: value for name, value in letter.message.headers.items() if name not in _DROPPED_HEADERS}
    if spec.unique:
        headers[EDITED] = True
    if hidden := {name for name, value in shown.items() if MASK in repr(value)}:
        public = _call(spec.signature, {name: MASK if name in hidden else value for name, value in arguments.items()})
        masks_first = dict(sorted(public[1].items(), key=lambda item: item[1] != MASK))
        headers["argsrepr"] = saferepr(public[0], harness.app.amqp.argsrepr_maxsize)
        headers["kwargsrepr"] = saferepr(masks_first, harness.app.amqp.kwargsrepr_maxsize)
    message = Message(
        body=body.encode("utf-8") if isinstance(body, str) else bytes(body),
        content_type=content_type,
        content_encoding=encoding,
        headers=headers | {"id": job_id, SENT_AT: now},
        properties=letter.message.properties | {"correlation_id": job_id},
        queue=letter.message.queue,
    )
    arrival = replace(letter.arrival, job_id=job_id, consumer=spec.consumer, message=message)
    return replace(arrival, digest=digest(args, kwargs))
