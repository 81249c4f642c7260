"""Build and send a dead letter's Sentry event, for sentry-sdk 2 and 3.

The event names classes and shows source. It has no argument, variable or exception message, whatever the SDK's options.
Import this module only once the application has imported the SDK.
"""

import re
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any

import sentry_sdk
from sentry_sdk.utils import filename_for_module, get_lines_from_file

from harness.core.text import CUT_OUT
from harness.failures.frames import HARNESS_FOLDER, MAX_ERRORS, RaisedError, Stack, StackFrame, is_application_file
from harness.outcomes.outcome import JobDead, get_stack

#: The breadcrumbs that the SDK's integrations record have one of these types or categories.
_RECORDED_TYPES = ("db", "http", "log", "redis", "subprocess")
_RECORDED_CATEGORIES = ("graphql.operation", "query")
_MAX_SOURCE_CHARACTERS = 200
#: A frame in a formatted traceback: its file, line number, function and first line of source.
_FORMATTED_FRAME = re.compile(
    r'^[ |]+File "([^"\n]+)", line (\d{1,9}), in (\S+)$(?:\n[ |]{4,}(?!File ")([^ |].*))?', re.MULTILINE
)
_GROUP_MARGIN = re.compile(r"^ +(?:\| ?|\+ (?=Exception Group))", re.MULTILINE)
_NEXT_ERROR = re.compile(
    r"\n\n(?:The above exception was the direct cause of the following exception"
    r"|During handling of the above exception, another exception occurred):\n\n"
    r"|\n +(?:\+-)?\+-+ \d+ -+\n"
)
_FORMATTED_ERROR = re.compile(
    r"(?:Exception Group )?Traceback \(most recent call last\):\n(?P<frames>(?:  .*\n)*)"
    r"(?:(?P<name>[\w.<>]+)(?=: |\n|$))?"
)


class DeadLetterReported(BaseException):
    """Stands in for the job's error in `hint["exc_info"]`, which filters read whenever an event has an exception.

    It is not an `Exception`, so that neither `ignore_errors` nor an `isinstance` filter matches it.
    """


def capture_dead_letter(event: JobDead, options: Mapping[str, Any]) -> None:
    """Send the event through the current client, which has these `options`."""
    stack = get_stack(event) or _read_stack(event.traceback, event.error_type, event.message)
    summary = f"{event.task}: dead letter {event.dead_letter_id} ({event.reason})"
    with sentry_sdk.new_scope() as scope:
        scope.add_event_processor(_drop_arguments)
        scope.fingerprint = ["harness", event.consumer, str(event.reason), event.fingerprint]
        for key, value in (
            ("job_id", event.job_id),
            ("task", event.task),
            ("reason", str(event.reason)),
            ("error_type", event.error_type),
            ("service", event.service),
            ("correlation_id", event.correlation_id or ""),
        ):
            scope.set_tag(key, value[:200])
        traceback = _strip_messages(event, stack)
        scope.set_context(
            "dead letter",
            {"dead_letter_id": event.dead_letter_id, "attempts": event.attempt, "traceback": traceback},
        )
        sentry_sdk.capture_event(
            {
                "level": "error",
                "logger": "harness",
                "message": f"{summary}: {event.error_type}",
                # Without an exception, `attach_stacktrace` would add our own frames, whose variables hold the message.
                "exception": {"values": _describe_stack(event, stack, summary, options)},
            },
            hint={"exc_info": _raise_stand_in(summary)},
        )


def _raise_stand_in(summary: str) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    try:
        raise DeadLetterReported(summary)
    except DeadLetterReported as error:
        error.__context__ = None  # the caller may be handling the job's error
        return DeadLetterReported, error, error.__traceback__


def _describe_stack(event: JobDead, stack: Stack, summary: str, options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the exceptions in Sentry's order, in which the job's own error is the last."""
    values = [_describe_error(error, position, options) for position, error in enumerate(stack)]
    values[0]["value"] = summary
    for value in values:
        # A crash has no frames. A filter that reads the last one would raise, and the SDK would then drop the event.
        if not value["stacktrace"]["frames"]:
            value["stacktrace"]["frames"] = [_describe_frame(StackFrame("<no traceback>", 0, event.task, ""), options)]
    return values[::-1]


def _describe_error(error: RaisedError, position: int, options: Mapping[str, Any]) -> dict[str, Any]:
    mechanism: dict[str, Any] = {"type": "celery", "handled": False, "exception_id": position}
    if error.parent is not None:
        mechanism |= {"type": "chained", "parent_id": error.parent}
    if error.link is not None:
        mechanism["source"] = error.link
    if error.is_group:
        mechanism["is_exception_group"] = True
    return {
        "module": error.module,
        "type": error.name,
        "value": "",
        "mechanism": mechanism,
        "stacktrace": {"frames": [_describe_frame(frame, options) for frame in _skip_dispatch(error.frames)]},
    }


def _skip_dispatch(frames: Sequence[StackFrame]) -> Sequence[StackFrame]:
    """Leave out the harness's calls that lead to the application, which would push its frames off the page."""
    own = (number for number, frame in enumerate(frames) if is_application_file(frame.path))
    first = next(own, 0)
    return [*(frame for frame in frames[:first] if not frame.path.startswith(HARNESS_FOLDER)), *frames[first:]]


def _describe_frame(frame: StackFrame, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that the SDK's own frames have. If a filter misses one and raises, the SDK drops the event."""
    described: dict[str, Any] = {
        "abs_path": frame.path,
        "filename": filename_for_module(frame.module, frame.path),
        "module": frame.module or "",
        "function": frame.function,
        "lineno": frame.line,
        "in_app": _is_in_app(frame, options),
        "vars": {},
    }
    if not _may_send_source(options):
        return described
    if not frame.source or frame.module is None:  # the file may have changed since the traceback was stored
        return described | {"pre_context": [], "context_line": frame.source, "post_context": []}
    before, line, after = get_lines_from_file(frame.path, frame.line - 1, _MAX_SOURCE_CHARACTERS)
    return described | {"pre_context": before, "context_line": line, "post_context": after}


def _is_in_app(frame: StackFrame, options: Mapping[str, Any]) -> bool:
    for option, is_in_app in (("in_app_include", True), ("in_app_exclude", False)):
        if any(f"{frame.module}.".startswith(f"{package}.") for package in options.get(option) or ()):
            return is_in_app
    return is_application_file(frame.path)


def _may_send_source(options: Mapping[str, Any]) -> bool:
    """Read `data_collection`, or the option that it has replaced."""
    collection = options.get("data_collection") or {}
    return bool(collection.get("frame_context_lines", options.get("include_source_context", True)))


def _drop_arguments(event: Any, hint: Any) -> Any:
    """Remove what the SDK's integrations have recorded, which can quote the job's arguments."""
    event.get("extra", {}).pop("celery-job", None)
    event.pop("request", None)  # a source can receive its messages in the application's web server
    if isinstance(crumbs := event.get("breadcrumbs"), dict):
        crumbs["values"] = [
            crumb
            for crumb in crumbs.get("values", ())
            if crumb.get("type") not in _RECORDED_TYPES and crumb.get("category") not in _RECORDED_CATEGORIES
        ]
    return event


def _strip_messages(event: JobDead, stack: Stack) -> str:
    """Return the traceback's frames and exception class, without the lines of a message that look like frames."""
    real = {frame._replace(module=None) for error in stack for frame in error.frames}
    frames = [match[0] for match in _FORMATTED_FRAME.finditer(event.traceback) if _read_frame(match) in real]
    return "\n".join([*frames, event.error_type])


def _read_stack(formatted: str, error_type: str, message: str) -> Stack:
    """Describe a stored failure, whose exception is gone, from its formatted traceback.

    A message can quote another traceback, and nothing marks where it ends. Reading therefore stops at such a message,
    and at the place where a long traceback was cut.
    """
    errors: list[tuple[str, tuple[StackFrame, ...]]] = []
    if "Exception Group Traceback" in formatted:
        formatted = _GROUP_MARGIN.sub("", formatted)
    for text in _NEXT_ERROR.split(formatted):
        match = _FORMATTED_ERROR.match(text)
        rest = text[match.end() :] if match else text
        if match:
            errors.append((match["name"] or error_type, tuple(map(_read_frame, _FORMATTED_FRAME.finditer(match[0])))))
        is_inside_message = message.startswith(f"{rest.removeprefix(': ')}\n\n")
        if CUT_OUT in text or is_inside_message or _FORMATTED_FRAME.search(rest):
            break
    # The stored type may have an older module than the traceback shows.
    is_last = bool(errors) and errors[-1][0].rpartition(".")[2] == error_type.rpartition(".")[2]
    own_frames = errors.pop()[1] if is_last else ()
    stack = []
    for position, (dotted, frames) in enumerate([(error_type, own_frames), *reversed(errors)][:MAX_ERRORS]):
        module, _, name = dotted.rpartition(".")
        stack.append(RaisedError(module or None, name, frames, position - 1 if position else None))
    return tuple(stack)


def _read_frame(match: re.Match[str]) -> StackFrame:
    """Convert a match of `_FORMATTED_FRAME`."""
    path, line, function, source = match.groups("")
    return StackFrame(path, int(line), function, source.strip())
