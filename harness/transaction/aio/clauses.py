"""Read how the code around an `await` would treat a soft time limit that is also a `CancelledError`."""

import ast
import linecache
import re
from collections.abc import Iterator
from enum import Enum, auto
from types import FrameType

_CANCELLATION = re.compile(r"Cancelled|get_cancelled_exc_class")
_ANY_ERROR = re.compile(r"\b(Base)?Exception\b")
_LIMIT = "SoftTimeLimitExceeded"


class Clause(Enum):
    """What a `try` or `with` statement does with such an exception."""

    #: It would catch the pool's own exception in the same way.
    CATCHES_LIMIT = auto()
    #: It catches a cancellation, and raises.
    CLEANS_UP = auto()
    #: It may swallow a cancellation, or keep the limit from a later clause that names it.
    HIDES_LIMIT = auto()


def find_clauses(frame: FrameType, line: int) -> Iterator[Clause]:
    """Classify the statements that enclose a line. Without the source, assume the worst."""
    try:
        module = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except (SyntaxError, ValueError):
        module = ast.parse("")
    if not module.body:
        yield Clause.HIDES_LIMIT
    for node in ast.walk(module):
        if not isinstance(node, ast.Try | ast.TryStar | ast.With) or node.lineno < frame.f_code.co_firstlineno:
            continue
        if node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0) and (clause := _classify(node)):
            yield clause


def _classify(node: ast.Try | ast.TryStar | ast.With) -> Clause | None:
    if isinstance(node, ast.With):  # such as suppress()
        handlers = [(ast.unparse(item), False) for item in node.items]
    else:
        handlers = [(ast.unparse(each.type) if each.type else "Exception", _raises(each)) for each in node.handlers]
    names_limit = any(_LIMIT in caught for caught, _ in handlers)
    for caught, raises in handlers:
        if _LIMIT in caught or _ANY_ERROR.search(caught):
            return Clause.CATCHES_LIMIT
        if _CANCELLATION.search(caught):
            return Clause.CLEANS_UP if raises and not names_limit else Clause.HIDES_LIMIT
    return None


def _raises(handler: ast.ExceptHandler) -> bool:
    may_leave = any(isinstance(node, ast.Return | ast.Break | ast.Continue) for node in ast.walk(handler))
    return isinstance(handler.body[-1], ast.Raise) and not may_leave
