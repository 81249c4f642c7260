"""Turn a worker's finished run into the record that is stored. No secret gets past this module."""

import inspect
import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum, auto
from functools import lru_cache
from itertools import chain, islice, repeat
from typing import Any, NamedTuple

from harness.arguments.message import Message, build_view, job_key, jsonable, load_call
from harness.arguments.redaction import KNOWN_TOKEN, is_credential, mask_by_hint, mask_by_name, mask_headers
from harness.arguments.reprs import parse_repr
from harness.brokers.messages import QUEUED_AT, SENT_AT, TENANT
from harness.brokers.workflows import get_payload, read_workflow
from harness.core.task_names import matches
from harness.core.text import bounded, clean
from harness.features.history.identifiers import OTHER_ENTRIES, Identifiers, describe_type
from harness.features.history.search import unwrap
from harness.features.history.values import StoredRun, has_placeholder
from harness.jobs.masking import MAP_ITEMS, Masker, get_signature, is_call, may_be_encrypted
from harness.runtime import Runtime
from harness.worker.reporting.runs import FinishedRun, RunError
from harness.worker.request import read_message

#: A longer argument is left out whole, because cutting it could split a secret from what identifies it.
MAX_ARGUMENT_LENGTH = 2000
MAX_ARGUMENTS = 50
#: Bytes of an error's message that are kept, after it has been masked.
MAX_ERROR_LENGTH = 500
#: Masking takes the event loop's time for each value. Beyond this many characters in all, only short scalars are kept.
MAX_TOTAL_LENGTH = 10_000
SHORT_SCALAR = 200
#: Text that cannot hold a named credential, and that `repr` does not escape.
_PLAIN_TEXT = re.compile(r"(?!.*(?:Bearer|Basic | is |-----))[\w @./+-]{0,200}", re.ASCII)
#: Headers that say nothing about the application's data.
_PROTOCOL_HEADERS = frozenset(
    "lang task id shadow eta expires group group_index retries timelimit root_id parent_id origin ignore_result "
    f"replaced_task_nesting stamped_headers compression {TENANT} {SENT_AT} {QUEUED_AT}".split()
)
#: Tracing's headers. Sentry repeats the others under `headers`.
_TRACING_HEADERS = re.compile(r"sentry-.*|baggage|traceparent|tracestate|headers")


class _Detail(Enum):
    """How much of a task's arguments is recorded."""

    nothing = auto()
    identifiers = auto()
    full = auto()


class _Task(NamedTuple):
    """The facts that all runs of a task share.

    Attributes:
        rest: The name of its `*args`.
        declares_secret: Whether a parameter's name or hint does.
        is_named: Whether a pattern other than `*` selects its arguments. `is_result_named` says so of its result.
        keeps_error: Whether `harness_history_arguments` is set and selects it. `history=True` is not enough.
    """

    positional: list[str]
    parameters: frozenset[str]
    rest: str
    declares_secret: bool
    detail: _Detail
    is_named: bool
    keeps_result: bool
    is_result_named: bool
    keeps_error: bool


class Describer:
    """Describes the runs of one app."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._identifiers = Identifiers(harness.settings.history_identifiers)
        self._get_task = lru_cache(maxsize=4096)(self._build_task)
        self._keeps_headers = harness.settings.levels is not None or harness.settings.level_argument is not None

    def describe(self, run: FinishedRun, message: Message | None = None) -> StoredRun:
        """Return the record of a run. `message` defaults to that of its request."""
        # The arguments are read from the message again, because a task in a thread may have modified its own.
        message = message or read_message(run.request).message
        arguments, is_abridged = self.read_arguments(run.task, message)
        headers = self._read_headers(run.task, message.headers) if self._keeps_headers else None
        job_id = job_key(run.id, message.body)
        parent_id, root_id = (job_key(each, b"") if each else None for each in (run.parent, run.root))
        return StoredRun(
            job_id=job_id,
            task=run.task,
            attempt=run.attempt,
            queue=bounded(run.queue, 255),
            worker=bounded(run.worker, 255),
            outcome=str(run.outcome),
            finished_at=datetime.fromtimestamp(run.finished, UTC),
            wait=run.wait,
            duration=run.duration,
            tenant=run.tenant,
            parent_id=None if parent_id == job_id else parent_id,  # Celery makes a task the parent of its retry
            root_id=None if root_id == job_id else root_id,
            arguments=arguments,
            is_abridged=is_abridged or has_placeholder(headers),
            result=self._mask_result(run, message),
            headers=headers,
            error_type=run.error.type if run.error else None,
            error=self._mask_error(run.task, message, run.error),
            **read_workflow(run.headers, get_payload(run.request.message))._asdict(),
        )

    def read_arguments(self, name: str, message: Message) -> tuple[dict[str, Any] | None, bool]:
        """Return what the history's settings allow of a message's arguments, and whether any value was left out.

        The arguments are masked, bounded and keyed by name. They are None if nothing may be recorded or reported, as
        when the history is off.
        """
        task = self._get_task(name)
        if task.detail is _Detail.nothing:
            return None, True
        call: Any = load_call(message)
        if not is_call(call):
            if not task.is_named and _may_be_encrypted(message):
                return None, True
            call = {"body": ""}  # a view that makes `Masker` use the reprs
        if is_call(call) and not task.declares_secret and is_plain(call, message.headers):
            masked = call
            omitted: dict[tuple[str, Any], int] = {}
        else:
            call, omitted = _omit_long(call)
            masked = Masker(self.harness, name, jsonable(call), message.headers).arguments
        if not is_call(masked):
            return None, True
        is_reduced = any(self._get_task(each).detail is not _Detail.full for each in _list_tasks(name, masked))
        if is_reduced:
            masked = self._reduce(name, masked)
        for (part, place), length in omitted.items():
            if place in (range(len(masked[part])) if part == "args" else masked[part]):
                masked[part][place] = f"({length:,} characters, not recorded)"
        named = _list_named(task, masked)
        is_abridged = bool(omitted) or len(named) > MAX_ARGUMENTS or not is_call(call)
        arguments = {name: unwrap(value) for name, value in named[:MAX_ARGUMENTS]}
        return arguments, is_abridged or (is_reduced and has_placeholder(arguments))

    def show_arguments(self, name: str, message: Message) -> dict[str, Any] | None:
        """Return only the arguments of `read_arguments`."""
        return self.read_arguments(name, message)[0]

    def _reduce(self, name: str, call: Mapping[str, Any]) -> dict[str, Any]:
        """Keep only the identifiers of a masked call."""
        task = self._get_task(name)
        identifiers = self._identifiers
        names = chain(task.positional, repeat(task.rest))
        args = [identifiers.reduce(each, value) for each, value in zip(names, call["args"], strict=False)]
        kwargs = {}
        for key, value in call["kwargs"].items():
            if key == MAP_ITEMS.get(name):  # another task's arguments, without their names
                kwargs[key] = describe_type(value)
            elif key in task.parameters or identifiers.is_field(key):
                kwargs[key] = identifiers.reduce(key, value)
            else:
                kwargs |= OTHER_ENTRIES
        return {"args": args, "kwargs": kwargs}

    def _read_headers(self, name: str, headers: Mapping[str, Any]) -> dict[str, Any]:
        """Return the headers for `harness_levels`. The application's own follow the rules for arguments."""
        kept = {key: value for key, value in headers.items() if key not in ("argsrepr", "kwargsrepr")}
        masked: dict[str, Any] = mask_by_name(mask_headers(jsonable(kept)))
        detail = self._get_task(name).detail
        if detail is _Detail.full:
            return masked
        protocol = {key: value for key, value in masked.items() if key in _PROTOCOL_HEADERS}
        if detail is _Detail.nothing:
            return protocol
        own = {key: value for key, value in masked.items() if not (key in protocol or _TRACING_HEADERS.fullmatch(key))}
        return protocol | self._identifiers.reduce_fields(own)

    def _mask_error(self, name: str, message: Message, error: RunError | None) -> str | None:
        task = self._get_task(name)
        if error is None or not task.keeps_error or (not task.is_named and _may_be_encrypted(message)):
            return None
        return bounded(Masker.for_message(self.harness, name, message).scrub(error.message), MAX_ERROR_LENGTH)

    def _mask_result(self, run: FinishedRun, message: Message) -> Any:
        task = self._get_task(run.task)
        if run.result is None or not task.keeps_result or (not task.is_result_named and _may_be_encrypted(message)):
            return None
        result = mask_by_name(parse_repr(run.result))
        return jsonable(Masker.for_message(self.harness, run.task, message).scrub(result), MAX_ARGUMENT_LENGTH)

    def _build_task(self, name: str) -> _Task:
        settings = self.harness.settings
        in_full = settings.full_history_tasks
        if not settings.history or matches(name, settings.history_no_arguments):
            detail = _Detail.nothing
        else:
            detail = _Detail.full if matches(name, in_full) else _Detail.identifiers
        parameters = get_signature(self.harness, name).parameters.values()
        return _Task(
            positional=[each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD],
            parameters=frozenset(each.name for each in parameters),
            rest=next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), ""),
            declares_secret=any(map(_may_be_secret, parameters)),
            detail=detail,
            is_named=_is_named(name, in_full),
            keeps_result=matches(name, settings.history_results),
            is_result_named=_is_named(name, settings.history_results),
            keeps_error=detail is _Detail.full and matches(name, settings.history_arguments or ()),
        )


def _is_named(name: str, patterns: Sequence[str]) -> bool:
    return matches(name, [each for each in patterns if each.strip("*")])


def _may_be_encrypted(message: Message) -> bool:
    return may_be_encrypted(build_view(message), message.headers, message.content_type)


def _list_tasks(name: str, call: Mapping[str, Any]) -> Iterator[str]:
    """Yield the tasks whose arguments a call holds: its own, the one that it maps and those of its signatures."""
    yield name
    if name in MAP_ITEMS and isinstance(mapped := call["kwargs"].get("task"), str):
        yield mapped
    values = [*call["args"], *call["kwargs"].values()]
    while values:
        value = values.pop()
        if is_call(value) and isinstance(value.get("task"), str):
            yield value["task"]
        if isinstance(value, dict | list):
            values += value.values() if isinstance(value, dict) else value


def is_plain(call: Mapping[str, Any], headers: Mapping[str, Any]) -> bool:
    """Return whether a call has only scalars that `Masker` would leave alone, which is far cheaper to find out."""
    args = call["args"]
    kwargs = call["kwargs"]
    if len(args) + len(kwargs) > MAX_ARGUMENTS or not all(map(_is_plain_scalar, (*args, *kwargs.values()))):
        return False
    if "value" in kwargs or not all(_PLAIN_TEXT.fullmatch(name) and not is_credential(name) for name in kwargs):
        return False
    # A producer hides a value by leaving it out of these headers.
    is_args_shown = headers.get("argsrepr") in (None, repr(tuple(args)), repr(args))
    return is_args_shown and headers.get("kwargsrepr") in (None, repr(kwargs))


def _is_plain_scalar(value: Any) -> bool:
    if isinstance(value, str):
        return _PLAIN_TEXT.fullmatch(value) is not None and not KNOWN_TOKEN.search(value)
    return value is None or (isinstance(value, int | float) and abs(value) < 2**53 and math.isfinite(value))


def _may_be_secret(parameter: inspect.Parameter) -> bool:
    if parameter.kind is parameter.VAR_KEYWORD and parameter.annotation not in (parameter.empty, Any):
        return True
    return is_credential(parameter.name) or mask_by_hint("", parameter.annotation) != ""


def _omit_long(call: Any) -> tuple[Any, dict[tuple[str, Any], int]]:
    """Blank the arguments that are not worth masking, and return the lengths of those that were too long."""
    if not is_call(call):
        return call, {}
    # One more than is kept, so that the caller notices the surplus.
    kept: dict[str, Any] = {"args": call["args"][: MAX_ARGUMENTS + 1]}
    kept["kwargs"] = {clean(name): value for name, value in islice(call["kwargs"].items(), MAX_ARGUMENTS + 1)}
    omitted = {}
    left = MAX_TOTAL_LENGTH
    for part, items in (("args", enumerate(kept["args"])), ("kwargs", kept["kwargs"].items())):
        for place, value in items:
            length = len(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))
            if length <= SHORT_SCALAR and not isinstance(value, list | dict):
                continue
            if length > min(MAX_ARGUMENT_LENGTH, left):
                omitted[part, place] = length
                kept[part][place] = None
            else:
                left -= length
    return kept, omitted


def _list_named(task: _Task, call: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return (name, value) pairs. A positional argument without a parameter of its own is numbered."""
    named = []
    for index, value in enumerate(call["args"]):
        is_named = index < len(task.positional) and task.positional[index] not in call["kwargs"]
        named.append((task.positional[index] if is_named else str(index + 1), value))
    return named + list(call["kwargs"].items())
