"""Mask a task's secrets in its arguments, message, errors and tracebacks."""

import inspect
import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

from harness.arguments.hints import read_signature
from harness.arguments.marks import MARKS
from harness.arguments.masks import find_masks
from harness.arguments.message import LARGEST, Message, build_view
from harness.arguments.redaction import (
    MASK,
    build_scrubber,
    is_credential,
    list_scalars,
    mask_by_name,
    mask_by_repr,
    mask_by_signature,
    mask_headers,
    masked_values,
    mentions_credential,
)
from harness.arguments.reprs import Repr, with_reprs
from harness.brokers.messages import NO_TASK, unpacked_body
from harness.canvas.builtins import MAP
from harness.failures.failure_records import FailureRecord
from harness.runtime import Runtime, is_job

_JSON = "application/json"
_FRAME = re.compile(r'^  File ".+", line \d+, in \S+\n', re.MULTILINE)
_ERROR_FIELDS = ("error_message", "traceback", "relay_error")
#: The tasks that call another task for each of their items, and the argument that holds the items.
MAP_ITEMS = {"celery.map": "it", "celery.starmap": "it", "celery.chunks": "it", MAP: "items"}
#: The content types of JSON, pickle, msgpack and YAML. Any other serializer may encrypt.
_CLEAR_TYPES = (_JSON, "application/x-python-serialize", "application/x-msgpack", "application/x-yaml")


class Masker:
    """Mask the secrets of one job. If this process does not know its task, any argument may be one.

    Args:
        harness: Provides the task's type hints.
        task: The task name.
        view: The decoded arguments, as returned by `build_view`.
        headers: The message headers.
        content_type: The message's, if it is known.
    """

    def __init__(
        self, harness: Runtime, task: str, view: Any, headers: Mapping[str, Any], content_type: str | None = None
    ) -> None:
        self.harness = harness
        self.task = task
        self._is_encrypted = may_be_encrypted(view, headers, content_type)
        if self._is_encrypted and is_call(with_reprs(view, headers)):
            self.arguments: Any = {"body": MASK}
        else:
            self.arguments = self._mask_signatures(self._mask_view(task, view, headers))
            if self.arguments != view:
                self.arguments = _mask_checksums(self.arguments)
        self._view = view
        self._headers = headers

    @cached_property
    def _secrets(self) -> set[str]:
        if is_call(self._view):
            return set(masked_values(self._view, self.arguments))
        return set(_undecoded_secrets(self._view, self.arguments, self._headers))

    @property
    def has_secrets(self) -> bool:
        """Whether any argument is masked."""
        return bool(self._secrets)

    @property
    def masked_arguments(self) -> list[str]:
        """The places in `arguments` that are masked."""
        return find_masks(self.arguments, with_reprs(self._view, self._headers))

    def scrub(self, value: Any) -> Any:
        """Mask this job's secrets in an error, a traceback or a result. If they are unknown, keep only stack frames."""
        if not (value and self._has_unknown_secrets):
            return self._scrub_known(value)
        return "".join(_FRAME.findall(value)) + MASK if isinstance(value, str) else MASK

    @cached_property
    def _scrub_known(self) -> Callable[[Any], Any]:
        return build_scrubber(self._secrets | set(masked_values(dict(self._headers), mask_headers(self._headers))))

    @cached_property
    def _has_unknown_secrets(self) -> bool:
        """Whether the producer's own repr hides a value of a body that is not decoded."""
        if is_call(self._view):
            return False
        if _is_hiding(self._headers):
            return True
        if self._is_encrypted or not is_call(self.arguments):
            return False
        shown = [each for each in list_scalars(self.arguments) if not str(each).endswith("...")]  # Celery's own cuts
        body = Message(_read_body(self._view), None, None, dict(self._headers), {}, "")
        return _has_own_repr({"args": shown, "kwargs": {}}, unpacked_body(body))

    @classmethod
    def for_message(cls, harness: Runtime, task: str, message: Message) -> Masker:
        return cls(harness, task, build_view(message), message.headers, message.content_type)

    def hides(self, value: Any) -> bool:
        """Return whether a search for `value` could match these arguments only through what is masked."""
        searched = {*map(str, list_scalars(value))} - {*map(str, list_scalars(self.arguments))}
        return self.has_secrets and not searched.isdisjoint(map(str, list_scalars(self._view)))

    def failure(self, failure: FailureRecord) -> FailureRecord:
        """Mask the error of a stored failure."""
        masked = failure.copy()
        for name in ("message", "traceback"):
            if name in failure:
                masked[name] = self.scrub(failure[name])
        return masked

    def listing(self, row: dict[str, Any]) -> dict[str, Any]:
        """Mask the errors in a row of an inbox listing."""
        return row | {name: self.scrub(row[name]) for name in _ERROR_FIELDS if name in row}

    def message(self, message: Message) -> Message:
        """Return the message for display. Its body is unchanged unless it contains secrets."""
        headers = mask_headers(message.headers)
        body = message.body
        unpacked = unpacked_body(message)
        try:
            args, kwargs, embed = _load_call(unpacked)
            view = self._mask_view(self.task, {"args": args, "kwargs": kwargs}, message.headers)
            masked = self._mask_signatures([view["args"], view["kwargs"], embed])
            if any(masked_values([args, kwargs, embed], masked)):
                body = json.dumps(self._scrub_known(_mask_checksums(masked))).encode()
        except ValueError, TypeError, KeyError, RecursionError:  # another serializer or protocol
            # The reprs are abbreviated, so the body can hold a credential that they do not show.
            is_expected = bool(body) and _takes_credential(get_signature(self.harness, self.task))
            is_expected = is_expected or _has_own_repr(self.arguments, unpacked[:LARGEST])
            if self.has_secrets or is_expected or mentions_credential(unpacked[:LARGEST].decode("latin-1")):
                body = json.dumps(self.arguments).encode()
        if body != message.body:
            headers.pop("compression", None)
        if self.has_secrets:
            headers |= {name: MASK for name in ("argsrepr", "kwargsrepr") if name in headers}
        properties = mask_headers(message.properties)
        return replace(message, body=body, headers=self._scrub_known(headers), properties=properties)

    def _mask_view(self, task: str, view: Any, headers: Mapping[str, Any]) -> Any:
        if view and task != NO_TASK and task not in self.harness.app.tasks:
            return view | without_values(view) if is_call(view) else {"body": MASK}
        signature = get_signature(self.harness, task)
        if not is_call(view):
            is_hidden = _is_hiding(headers)
            if not is_hidden and is_call(described := with_reprs(view, headers)):
                return mask_by_signature(described, signature)
            # The secrets cannot be located.
            is_hidden = is_hidden or "Secret" in str(signature) or _may_hold_credential(view, signature)
            return {"body": MASK} if view and is_hidden else mask_by_name(view)
        amqp = self.harness.app.amqp
        hints = [each.annotation for each in signature.parameters.values()]
        levels = self.harness.app.conf.get("task_repr_maxlevels")
        masked = {
            "args": mask_by_repr(view["args"], headers.get("argsrepr"), amqp.argsrepr_maxsize, hints, levels),
            "kwargs": mask_by_repr(view["kwargs"], headers.get("kwargsrepr"), amqp.kwargsrepr_maxsize, hints, levels),
        }
        if task in MAP_ITEMS:
            masked["kwargs"] = self._mask_items(masked["kwargs"], MAP_ITEMS[task])
        return view | mask_by_signature(masked, signature)

    def _mask_items(self, kwargs: dict[str, Any], name: str) -> dict[str, Any]:
        """Mask the items of a map by the mapped task's parameters. A list is one argument, or all of them."""
        mapped = kwargs.get("task")
        items = kwargs.get(name)
        task = mapped.get("task") if isinstance(mapped, dict) else mapped
        if not (isinstance(task, str) and isinstance(items, list)):
            return kwargs
        signature = get_signature(self.harness, task)

        def mask(args: list[Any]) -> Any:
            return mask_by_signature({"args": args, "kwargs": {}}, signature)["args"]

        return kwargs | {name: [mask([mask(item) if isinstance(item, list) else item])[0] for item in items]}

    def _mask_signatures(self, value: Any) -> Any:
        """Mask the arguments of embedded signatures: a chain, chord, link or errback, or one passed as an argument."""
        if isinstance(value, list):
            return [self._mask_signatures(item) for item in value]
        if not isinstance(value, dict):
            return value
        if is_call(value) and isinstance(task := value.get("task"), str):
            options = value.get("options")
            value = self._mask_view(task, value, options if isinstance(options, dict) else {})
            if not value.get("immutable"):
                value |= mask_by_signature(value, get_signature(self.harness, task), skip=1)
        return {name: self._mask_signatures(item) for name, item in value.items()}


def _mask_checksums(value: Any, *, in_marks: bool = False) -> Any:
    """Mask the checksums of unset fields, from which a short secret could be recovered."""
    if isinstance(value, list):
        return [_mask_checksums(item) for item in value]
    if isinstance(value, dict):
        return {name: _mask_checksums(item, in_marks=in_marks or name == MARKS) for name, item in value.items()}
    return MASK if in_marks and isinstance(value, int) else value


def has_error_text(row: dict[str, Any]) -> bool:
    """Return whether `Masker.listing` has anything to look at."""
    return any(row.get(name) for name in _ERROR_FIELDS)


def is_call(view: Any) -> bool:
    """Return whether a view holds decoded arguments, as opposed to a raw body."""
    return isinstance(view, dict) and isinstance(view.get("args"), list) and isinstance(view.get("kwargs"), dict)


def without_values(view: Any) -> Any:
    """Return the shape of a call: its argument names, with every value masked."""
    if not is_call(view):
        return {"body": MASK}
    return {"args": [MASK] * len(view["args"]), "kwargs": dict.fromkeys(view["kwargs"], MASK)}


def may_be_encrypted(view: Any, headers: Mapping[str, Any], content_type: str | None) -> bool:
    """Return whether a message's serializer may have hidden the arguments that its reprs show."""
    if is_call(view) or content_type is None:
        return False
    if content_type != _JSON:
        return content_type not in _CLEAR_TYPES
    # A serializer can be registered under JSON's type. Real JSON is undecoded only if it is large or compressed.
    body = view.get("body") if isinstance(view, dict) else None
    return not (headers.get("compression") or (isinstance(body, str) and body.startswith("[[")))


def _load_call(body: bytes) -> tuple[list[Any], dict[str, Any], Any]:
    """Parse the JSON body of a protocol 2 message. Raises ValueError for any other body."""
    match json.loads(body):
        case [list(args), dict(kwargs), embed]:
            return args, kwargs, embed
    raise ValueError("not a call")


def _takes_credential(signature: inspect.Signature) -> bool:
    return "Secret" in str(signature) or any(map(is_credential, signature.parameters))


def _may_hold_credential(view: Any, signature: inspect.Signature) -> bool:
    """Return whether an undecoded body, or the handler that it is for, names a credential."""
    if not (isinstance(view, dict) and isinstance(view.get("body"), str)):
        return False
    return mentions_credential(_read_body(view).decode("latin-1")) or _takes_credential(signature)


def _read_body(view: Mapping[str, str]) -> bytes:
    """Return as much of an undecoded body as its view holds."""
    body = view["body"]
    if body.startswith("base64:"):
        encoded = body[7:].rstrip("…")
        with suppress(ValueError):
            return b64decode(encoded[: len(encoded) // 4 * 4])
    return body.encode(errors="replace")


def _is_hiding(headers: Mapping[str, Any]) -> bool:
    """Return whether a message's reprs are plainly not Celery's."""
    reprs = [str(headers[name]) for name in ("argsrepr", "kwargsrepr") if name in headers]
    return any("***" in each or each[1:-1] == "..." or not each.startswith(("(", "[", "{")) for each in reprs)


def _undecoded_secrets(view: Any, masked: Any, headers: Mapping[str, Any]) -> Iterator[str]:
    described = with_reprs(view, headers)
    yield from masked_values(described if is_call(masked) else view, masked)
    if masked == {"body": MASK}:  # an error may quote what the reprs show
        yield from masked_values(described, MASK)


def _has_own_repr(described: Any, body: bytes) -> bool:
    """Return whether the arguments that were read from reprs have a stand-in, which an undecoded body lacks."""
    for value in list_scalars(described) if is_call(described) else ():
        if isinstance(value, Repr):
            if re.fullmatch(r"<[\w ]+>|\w+|\.\.\.", value):
                return True
        elif isinstance(value, str) and re.fullmatch(r"[ -~]{1,40}", value) and value.encode() not in body:
            return True
    return False


def get_signature(harness: Runtime, name: str) -> inspect.Signature:
    """Return the parameters that a job's or plain task's messages carry. Empty for an unknown task."""
    task = harness.app.tasks.get(name)
    if task is None:
        return inspect.Signature()
    if is_job(task) and task.refusal is None:
        signature: inspect.Signature = task.spec.signature.sent
        return signature
    return read_signature(task.run, eval_str=True)
