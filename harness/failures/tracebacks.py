"""Format an exception as `traceback.format_exception` does, but each of its places only once.

Python parses a frame's statement to draw its carets, which is the most expensive part of recording a failure. Failures
come in bursts, and share the harness's own frames.
"""

from traceback import FrameSummary, StackSummary, TracebackException
from typing import Any

_MAX_PLACES = 2_000
_formatted: dict[tuple[object, ...], str] = {}


class _RememberedFrames(StackSummary):
    def format_frame_summary(self, frame_summary: FrameSummary, **options: Any) -> str:
        frame = frame_summary
        place = (frame.filename, frame.name, frame.lineno, frame.end_lineno, frame.colno, frame.end_colno, frame.line)
        text = _formatted.get(place)
        if text is None:
            if len(_formatted) >= _MAX_PLACES:
                _formatted.clear()
            text = super().format_frame_summary(frame, **options)
            _formatted[place] = text
        return text


def format_traceback(exc: BaseException) -> str:
    """Return the traceback of an exception, with its causes and the members of groups."""
    outermost = TracebackException.from_exception(exc, compact=True)
    pending = [outermost]
    while pending:
        each = pending.pop()
        each.stack = _RememberedFrames(each.stack)
        related = (each.__cause__, each.__context__, *(each.exceptions or ()))
        pending += [other for other in related if other is not None]
    return "".join(outermost.format())
