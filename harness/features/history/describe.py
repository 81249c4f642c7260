"""Turn a worker's finished run into the record that is stored. No secret gets past this module."""

import inspect
import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from harness.core.message import Message, job_key, jsonable, load_call
from harness.core.redaction import is_credential, mask_by_hint, mask_by_name, mask_headers
from harness.core.reprs import parse_repr
from harness.core.task_names import matches
from harness.core.text import bounded
from harness.features.history.values import StoredRun
from harness.jobs.masking import Masker, get_signature, is_call
from harness.runtime import Runtime
from harness.worker.request import read_message
from harness.worker.runs import FinishedRun

#: A longer argument is left out whole, because cutting it could split a secret from what identifies it.
MAX_ARGUMENT_LENGTH = 2000
MAX_ARGUMENTS = 50
#: Masking takes the event loop's time for each value. Beyond this many characters in all, only short scalars are kept.
MAX_TOTAL_LENGTH = 10_000
SHORT_SCALAR = 200
#: Text that cannot hold a named credential, and that `repr` does not escape.
_PLAIN_TEXT = re.compile(r"(?!.*Bearer)[\w @./+-]{0,200}", re.ASCII)


class _Task(NamedTuple):
    """The facts that all runs of a task share. `declares_secret` covers its parameters' names and hints."""

    positional: list[str]
    declares_secret: bool
    keeps_result: bool


class Describer:
    """Describes the runs of one app."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._tasks: dict[str, _Task] = {}
        self._keeps_headers = harness.settings.levels is not None or harness.settings.level_argument is not None

    def describe(self, run: FinishedRun) -> StoredRun:
        """Return the record of a run."""
        # The arguments are read from the message again, because a task in a thread may have modified its own.
        message = read_message(run.request).message
        arguments, is_abridged = self.read_arguments(run.task, message)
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
            is_abridged=is_abridged,
            result=self._mask_result(run, message),
            headers=_mask_own_headers(message.headers) if self._keeps_headers else None,
        )

    def read_arguments(self, name: str, message: Message) -> tuple[dict[str, Any] | None, bool]:
        """Return a message's masked arguments by name, and whether any was left out."""
        task = self._get_task(name)
        call = _decode(message)
        if is_call(call) and not task.declares_secret and is_plain(call, message.headers):
            return dict(_list_named(task, call)), False
        call, omitted = _omit_long(call)
        masked = Masker(self.harness, name, jsonable(call), message.headers).arguments
        if not is_call(masked):
            return None, True
        for (part, place), length in omitted.items():
            with suppress(IndexError):
                masked[part][place] = f"({length:,} characters, not recorded)"
        named = _list_named(task, masked)
        is_abridged = bool(omitted) or len(named) > MAX_ARGUMENTS or not is_call(call)
        return {name: _unwrap(value) for name, value in named[:MAX_ARGUMENTS]}, is_abridged

    def _mask_result(self, run: FinishedRun, message: Message) -> Any:
        if run.result is None or not self._get_task(run.task).keeps_result:
            return None
        result = mask_by_name(parse_repr(run.result))
        return jsonable(Masker.for_message(self.harness, run.task, message).scrub(result), MAX_ARGUMENT_LENGTH)

    def _get_task(self, name: str) -> _Task:
        if (task := self._tasks.get(name)) is None:
            parameters = get_signature(self.harness, name).parameters.values()
            task = self._tasks[name] = _Task(
                positional=[each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD],
                declares_secret=any(map(_may_be_secret, parameters)),
                keeps_result=matches(name, self.harness.settings.history_results),
            )
        return task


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
        return _PLAIN_TEXT.fullmatch(value) is not None
    return value is None or (isinstance(value, int | float) and abs(value) < 2**53 and math.isfinite(value))


def _may_be_secret(parameter: inspect.Parameter) -> bool:
    if parameter.kind is parameter.VAR_KEYWORD and parameter.annotation not in (parameter.empty, Any):
        return True
    return is_credential(parameter.name) or mask_by_hint("", parameter.annotation) != ""


def _decode(message: Message) -> Any:
    """Return a JSON message's `args` and `kwargs`, or a view that makes `Masker` use their reprs."""
    call = load_call(message)
    return call if is_call(call) else {"body": ""}


def _omit_long(call: Any) -> tuple[Any, dict[tuple[str, Any], int]]:
    """Blank the arguments that are not worth masking, and return the lengths of those that were too long."""
    if not is_call(call):
        return call, {}
    # One more than is kept, so that the caller notices the surplus.
    kept: dict[str, Any] = {"args": call["args"][: MAX_ARGUMENTS + 1]}
    kept["kwargs"] = dict(islice(call["kwargs"].items(), MAX_ARGUMENTS + 1))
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


def _unwrap(value: Any) -> Any:
    """Replace kombu's envelope of a UUID, date or decimal with the text that a person would search for."""
    match value:
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}} if re.fullmatch("[0-9a-f]{32}", digits):
            return str(UUID(digits))
        case {"__type__": "uuid" | "datetime" | "date" | "time" | "decimal", "__value__": str(text)}:
            return text
    return value


def _mask_own_headers(headers: Mapping[str, Any]) -> dict[str, Any]:
    kept = {name: value for name, value in headers.items() if name not in ("argsrepr", "kwargsrepr")}
    masked: dict[str, Any] = mask_by_name(mask_headers(jsonable(kept)))
    return masked
