"""Describe an exception and its causes by their classes and frames alone, without a message or a variable."""

import re
import traceback
from contextlib import suppress
from typing import NamedTuple

from harness.core.text import CUT_OUT

#: The most exceptions that a stack describes, and the frames that they share. Sentry rejects an event over 1 MB.
MAX_ERRORS = 25
MAX_FRAMES = 400

#: A frame in a formatted traceback: its file, line number, function and first line of source.
FORMATTED_FRAME = re.compile(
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


class Frame(NamedTuple):
    """One call. A formatted traceback does not name the `module`."""

    path: str
    line: int
    function: str
    source: str
    module: str | None = None


class RaisedError(NamedTuple):
    """One exception. `parent` is the position of the one that leads to it, through the attribute `link`."""

    module: str | None
    name: str
    frames: tuple[Frame, ...] = ()
    parent: int | None = None
    link: str | None = None
    is_group: bool = False


#: An exception, followed by its causes and members.
Stack = tuple[RaisedError, ...]


def capture_stack(exc: BaseException) -> Stack:
    """Describe a live exception, or return an empty stack if that fails."""
    with suppress(BaseException):
        found: list[tuple[BaseException, int | None, str | None]] = [(exc, None, None)]
        for position, (error, _, _) in enumerate(found):
            for link, inner in _list_links(error):
                if len(found) < MAX_ERRORS and not any(inner is known for known, _, _ in found):
                    found.append((inner, position, link))
        return tuple(
            RaisedError(
                module=None if type(error).__module__ == "builtins" else str(type(error).__module__),
                name=type(error).__qualname__,
                frames=_capture_frames(error, MAX_FRAMES // len(found)),
                parent=parent,
                link=link,
                is_group=isinstance(error, BaseExceptionGroup),
            )
            for error, parent, link in found
        )
    return ()


def _list_links(error: BaseException) -> list[tuple[str, BaseException]]:
    """Return the exceptions that Python prints with this one, and the attribute that holds each."""
    links = []
    if error.__cause__ is not None:
        links.append(("__cause__", error.__cause__))
    elif error.__context__ is not None and not error.__suppress_context__:
        links.append(("__context__", error.__context__))
    if isinstance(error, BaseExceptionGroup):
        links += [(f"exceptions[{number}]", member) for number, member in enumerate(error.exceptions[:MAX_ERRORS])]
    return links


def _capture_frames(error: BaseException, limit: int) -> tuple[Frame, ...]:
    """Return the frames, outermost first. Over `limit`, leave out those in the middle."""
    calls = list(traceback.walk_tb(error.__traceback__))
    if len(calls) > limit:
        calls = calls[: limit // 2] + calls[-(limit // 2) :]
    frames = []
    for frame, line in calls:
        code = frame.f_code
        source = traceback.FrameSummary(code.co_filename, line, code.co_name).line
        module = frame.f_globals.get("__name__")
        frames.append(
            Frame(code.co_filename, line or 0, code.co_name, source or "", module if type(module) is str else None)
        )
    return tuple(frames)


def read_stack(formatted: str, error_type: str, message: str) -> Stack:
    """Describe a stored failure, whose exception is gone, from its formatted traceback.

    A message can quote another traceback, and nothing marks where it ends. Reading therefore stops at such a message,
    and at the place where a long traceback was cut.
    """
    errors: list[tuple[str, tuple[Frame, ...]]] = []
    if "Exception Group Traceback" in formatted:
        formatted = _GROUP_MARGIN.sub("", formatted)
    for text in _NEXT_ERROR.split(formatted):
        match = _FORMATTED_ERROR.match(text)
        rest = text[match.end() :] if match else text
        if match:
            errors.append((match["name"] or error_type, tuple(map(read_frame, FORMATTED_FRAME.finditer(match[0])))))
        is_inside_message = message.startswith(f"{rest.removeprefix(': ')}\n\n")
        if CUT_OUT in text or is_inside_message or FORMATTED_FRAME.search(rest):
            break
    # The stored type may have an older module than the traceback shows.
    is_last = bool(errors) and errors[-1][0].rpartition(".")[2] == error_type.rpartition(".")[2]
    own_frames = errors.pop()[1] if is_last else ()
    stack = []
    for position, (dotted, frames) in enumerate([(error_type, own_frames), *reversed(errors)][:MAX_ERRORS]):
        module, _, name = dotted.rpartition(".")
        stack.append(RaisedError(module or None, name, frames, position - 1 if position else None))
    return tuple(stack)


def read_frame(match: re.Match[str]) -> Frame:
    """Convert a match of `FORMATTED_FRAME`."""
    path, line, function, source = match.groups("")
    return Frame(path, int(line), function, source.strip())
