"""Find the line at which `once()` can guard an observed transaction, and the name that it needs there."""

import ast
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from types import CodeType, FrameType
from typing import NamedTuple, Self
from uuid import UUID

from harness.features.tracking.source import LOOPS, parse_code
from harness.features.tracking.stack import CallSite, locate

_SESSIONS = {"Session", "AsyncSession", "scoped_session", "Connection", "AsyncConnection"}
#: The variable of a loop that repeats one step until it succeeds.
_ATTEMPT = re.compile(r"attempt|retr(y|ies)|^tries$")


class SourceLine(NamedTuple):
    """A line that leads to a write. The fields mean the same as in `Site`."""

    at: str
    is_open: str = ""
    assigns: str = ""


@dataclass(frozen=True)
class Site:
    """The place at which `once()` can guard a transaction. Fields that do not apply are empty.

    Attributes:
        at: The task's own line or, if it calls a function that loops, the line in that loop.
        database: The label of the connection.
        loop: The innermost loop around the transaction, `for` or `while`.
        key: The fields of an f-string that identify a pass of the loops, if they all have one.
        session: The variable that holds the SQLAlchemy session at that line.
        is_open: Whether that line is already inside the transaction.
        helpers: The lines that lead from there to the write, outermost first and separated by `>`. Each is a
            `SourceLine`, with its fields separated by `|`.
        assigns: The variables that the statement sets, `return` if it returns a value, or `if` for a condition.
    """

    at: str = ""
    database: str = ""
    loop: str = ""
    key: str = ""
    session: str = ""
    is_open: str = ""
    helpers: str = ""
    assigns: str = ""

    def list_helpers(self) -> list[SourceLine]:
        """Return `helpers` as values."""
        return [SourceLine(*each.rsplit("|", 2)) for each in self.helpers.split(">") if each]

    def dump(self) -> list[str]:
        """Return the form in which a profile stores it."""
        return [f"{name}={value}" for name, value in vars(self).items() if value]

    @classmethod
    def load(cls, facts: list[str]) -> Self:
        """Reverse `dump`, ignoring the fields of other releases."""
        return cls(
            **{name: value for name, _, value in (it.partition("=") for it in facts) if name in cls.__annotations__}
        )


def find_site(write: CallSite, commit: CallSite, own: FrameType | None, database: str) -> Site:
    """Describe a transaction as it commits.

    Args:
        write: The callers of its first write.
        commit: The callers of its commit. Those that both have in common hold the transaction.
        own: The frame of the task's function, if that made the write.
        database: The label of the connection.
    """
    if own is None:
        return Site(database=database)
    inner = write.frames[: write.frames.index(own) + 1]
    holders = [frame for frame in inner if frame in commit.frames]
    loops = [(frame, loop) for frame in holders for loop in _find_loops(frame)]
    frame = loops[0][0] if loops else own
    keys = [_find_key(frame, loop) if owner is frame else "" for owner, loop in reversed(loops)]
    helpers = inner[: inner.index(frame)][::-1]
    # With SQLAlchemy, once() needs a session.
    helpers = [each for each in helpers if _find_session(each)] or helpers

    def describe(each: FrameType) -> SourceLine:
        line = write.lines[each]
        is_open = "yes" if each not in holders or each.f_lineno != line else ""
        return SourceLine(locate(each.f_code.co_filename, line), is_open, _list_assigned(each.f_code, line))

    return Site(
        **describe(frame)._asdict(),
        database=database,
        loop=("while" if isinstance(loops[0][1], ast.While) else "for") if loops else "",
        key=":".join(f"{{{key}}}" for key in keys) if all(keys) else "",
        session=_find_session(frame),
        helpers=">".join("|".join(describe(each)) for each in helpers),
    )


def _find_session(frame: FrameType) -> str:
    return next((name for name, value in frame.f_locals.items() if _is_session(value)), "")


def _is_session(value: object) -> bool:
    return any(cls.__name__ in _SESSIONS and cls.__module__.startswith("sqlalchemy.") for cls in type(value).__mro__)


@cache
def _find_enclosing(code: CodeType, line: int) -> list[ast.stmt | ast.expr]:
    """Return the nodes of a function that span a line, outermost first."""
    tree = parse_code(code)
    nodes = (node for node in (ast.walk(tree) if tree else ()) if isinstance(node, ast.stmt | ast.expr))
    return [node for node in nodes if node.lineno <= line <= (node.end_lineno or 0)]


@cache
def _list_assigned(code: CodeType, line: int) -> str:
    statement = [node for node in _find_enclosing(code, line) if isinstance(node, ast.stmt)][-1:]
    if any(isinstance(each, ast.Return) for each in statement):
        return "return"
    if any(isinstance(each, ast.If) for each in statement):
        return "if"
    names = (node for each in statement for node in ast.walk(each) if isinstance(node, ast.Name))
    return ",".join(sorted({name.id for name in names if isinstance(name.ctx, ast.Store)} - {"_"}))


def _find_loops(frame: FrameType) -> Iterator[ast.AST]:
    """Yield the loops that a frame is in, innermost first, however often they have run."""
    for node in reversed(_find_enclosing(frame.f_code, frame.f_lineno)):
        if isinstance(node, LOOPS) and not (isinstance(node, ast.For) and _ATTEMPT.search(ast.unparse(node.target))):
            yield node


def _find_key(frame: FrameType, loop: ast.AST) -> str:
    """Return an expression for the ID of a loop's item, or "". A position is none: a rerun may see other items."""
    if not isinstance(loop, ast.For | ast.AsyncFor):
        return ""
    target = loop.target
    source = ast.unparse(loop.iter)
    if isinstance(target, ast.Tuple) and source.startswith("enumerate("):
        target = target.elts[-1]
    elif isinstance(target, ast.Tuple) and source.endswith(".items()"):
        target = target.elts[0]
    if not isinstance(target, ast.Name) or re.search(r"\b(range|count|page_range)\b", source):
        return ""
    item = frame.f_locals.get(target.id)
    if type(item) in (str, int, UUID):
        return target.id
    if issubclass(type(item), Mapping):
        return f"{target.id}['id']" if type(item) is dict and "id" in item else ""
    return next((f"{target.id}.{name}" for name in ("pk", "id") if hasattr(type(item), name)), "")
