"""Describe the line of a task that has led to an observed transaction."""

import ast
from dataclasses import dataclass
from functools import cache
from types import CodeType, FrameType
from typing import Self

from harness.features.tracking.stack import CallSite, locate
from harness.ops.adoption.source import LOOPS, parse_code

_SESSIONS = {"Session", "AsyncSession", "scoped_session", "Connection", "AsyncConnection"}


@dataclass(frozen=True)
class Site:
    """The line of a task that has led to a transaction. Fields that do not apply are empty.

    Attributes:
        at: The line, unless a base class, decorator or thread has made the write.
        database: The label of the connection.
        loop: Whether a loop commits the transaction.
        is_open: Whether the line is already inside the transaction.
        guard: Set only if `once()` fits at that line: the variable that holds the SQLAlchemy session, or `django`.
    """

    at: str = ""
    database: str = ""
    loop: str = ""
    is_open: str = ""
    guard: str = ""

    def dump(self) -> list[str]:
        """Return the form in which a profile stores it."""
        return [f"{name}={value}" for name, value in vars(self).items() if value]

    @classmethod
    def load(cls, facts: list[str]) -> Self:
        """Reverse `dump`, ignoring the fields of other releases."""
        return cls(
            **{name: value for name, _, value in (it.partition("=") for it in facts) if name in cls.__annotations__}
        )


def find_site(
    write: CallSite, commit: CallSite, own: FrameType | None, database: str, tracer: FrameType | None
) -> Site:
    """Describe a transaction as it commits.

    Args:
        write: The callers of its first write.
        commit: The callers of its commit. Those that both have in common hold the transaction.
        own: The frame of the task's function, if that made the write.
        database: The label of the connection.
        tracer: The frame of Celery's tracer, which has called the task.
    """
    if own is None:
        return Site(database=database)
    is_open = commit.lines.get(own) != write.lines[own]
    commits_in_loop = any(
        _is_in_loop(frame.f_code, commit.lines[frame]) for frame in commit.frames if frame in write.lines
    )
    may_repeat = commits_in_loop or any(
        parse_code(frame.f_code) is None or _is_in_loop(frame.f_code, line) for frame, line in write.lines.items()
    )
    may_repeat = may_repeat or _is_called_in_loop(own, tracer)
    if database.startswith("django:"):
        guard = "django"
    else:  # a function that writes and commits within one call may use a session of its own
        guard = _find_only_session(own) if is_open or write.frames[0] is own else ""
    return Site(
        at=locate(own.f_code.co_filename, write.lines[own]),
        database=database,
        loop="yes" if commits_in_loop else "",
        is_open="yes" if is_open else "",
        guard="" if may_repeat or _is_condition(own.f_code, write.lines[own]) else guard,
    )


def _find_only_session(frame: FrameType) -> str:
    names = [name for name, value in frame.f_locals.items() if _is_session(value)]
    return names[0] if len(names) == 1 else ""


def _is_session(value: object) -> bool:
    return any(cls.__name__ in _SESSIONS and cls.__module__.startswith("sqlalchemy.") for cls in type(value).__mro__)


def _is_in_loop(code: CodeType, line: int) -> bool:
    """Return whether a loop spans a line of a function, however often it has run."""
    return any(isinstance(node, LOOPS) for node in _find_enclosing(code, line))


def _is_called_in_loop(own: FrameType, tracer: FrameType | None) -> bool:
    """Return whether a loop lies between the tracer and the task's function, as in a library's retry decorator."""
    frame = own.f_back if tracer else None
    while frame is not None and frame is not tracer:
        if _is_in_loop(frame.f_code, frame.f_lineno):
            return True
        frame = frame.f_back
    return False


def _is_condition(code: CodeType, line: int) -> bool:
    """Return whether a line chooses a branch, which a rerun that skips it could not."""
    statements = [node for node in _find_enclosing(code, line) if isinstance(node, ast.stmt)]
    return any(isinstance(node, ast.If | ast.Match) for node in statements[-1:])


@cache
def _find_enclosing(code: CodeType, line: int) -> list[ast.stmt | ast.expr]:
    """Return the nodes of a function that span a line, outermost first."""
    tree = parse_code(code)
    nodes = (node for node in (ast.walk(tree) if tree else ()) if isinstance(node, ast.stmt | ast.expr))
    return [node for node in nodes if node.lineno <= line <= (node.end_lineno or 0)]
