"""Recover the classes and frames of a stored failure from its formatted traceback."""

import re

from harness.core.text import CUT_OUT
from harness.failures.frames import MAX_ERRORS, RaisedError, Stack, StackFrame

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


def read_stack(formatted: str, error_type: str, message: str) -> Stack:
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


def read_frame(match: re.Match[str]) -> StackFrame:
    """Convert a match of `FORMATTED_FRAME`."""
    path, line, function, source = match.groups("")
    return StackFrame(path, int(line), function, source.strip())
