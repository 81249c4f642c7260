"""Decide whether a task can become one transaction despite its commits and `except` clauses, and edit its function."""

import ast
import copy
import linecache
import textwrap
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from harness.ops.adoption.definition import TaskDefinition
from harness.ops.adoption.profile import Profile, Trait
from harness.ops.adoption.source import MAX_HINTS, Definition, Hint

#: A job's own rollback does the same, if these only occur where an error is passed on.
_ERROR_HANDLING = {"write_then_raise", "transaction_control"}
#: The concerns that need not rule out one transaction. Django rejects `commit()` and `rollback()` inside one.
_CURABLE = {"several_commits", "swallowed_error", "write_then_raise"}
_CURABLE_WITH_SQLALCHEMY = {"commit", "coroutine", *_CURABLE, *_ERROR_HANDLING}


@dataclass(frozen=True, slots=True)
class Deferral:
    """The changes, besides a decorator, that make a task's commits wait for the job's.

    Attributes:
        edits: The diff of its function, which may be empty.
        swallowing: The locations of the `except` clauses that must raise first.
        is_equivalent: Whether it commits once through SQLAlchemy and swallows nothing, so that it needs no alternative.
    """

    edits: list[str]
    swallowing: list[str]
    is_equivalent: bool


def plan_deferral(
    definition: TaskDefinition, observed: Profile, hints: Sequence[Hint], concerns: Collection[str]
) -> Deferral | None:
    """Return what one transaction needs, or None if the task's commits must stay real."""
    is_django = observed.uses_only_django
    curable = _CURABLE if is_django else _CURABLE_WITH_SQLALCHEMY
    if {*concerns} - curable or not (is_django or _commits_itself(observed)):
        return None
    handling = [hint for hint in hints if hint.kind in _ERROR_HANDLING]
    if len(handling) >= MAX_HINTS or not all(hint.only_reports for hint in handling):
        return None
    if observed.failures_after_commit or "transaction_control" in observed.effects:
        return None
    swallowing = [hint.location for hint in hints if hint.kind == "swallowed_error"]
    if "swallowed_error" in concerns and not 0 < len(swallowing) < MAX_HINTS:  # the report cannot name them all
        return None
    edits = _plan_await(definition, observed, hints) if "coroutine" in concerns else []
    if edits is None:
        return None
    commits_once = observed.max_commits == 1 and sum(hint.kind == "commit" for hint in hints) <= 1
    return Deferral(edits, list(dict.fromkeys(swallowing)), commits_once and not swallowing and not is_django)


def _plan_await(definition: TaskDefinition, observed: Profile, hints: Sequence[Hint]) -> list[str] | None:
    """Return the diff that awaits the task's coroutine, or None if it does more with asyncio."""
    # Any other use of asyncio may sleep, or leave work running that a job would cancel.
    uses = [hint.code for hint in hints if hint.kind == "coroutine" and hint.code != "async def"]
    is_awaited = all(Trait.awaited in tags for tags in observed.transactions.values())
    is_complete = sum(hint.kind == "coroutine" for hint in hints) < MAX_HINTS
    return _build_async_edits(definition) if uses == ["asyncio.run()"] and is_awaited and is_complete else None


def _commits_itself(observed: Profile) -> bool:
    """Return whether the task has SQLAlchemy transactions, which it commits itself."""
    traits = {tag for tags in observed.transactions.values() for tag in tags}
    return bool(observed.engines) and traits.isdisjoint((Trait.autocommit, Trait.zope))


def _build_async_edits(definition: TaskDefinition) -> list[str] | None:
    """Return the diff from `def` and `asyncio.run()` to `async def` and `await`, or None if it takes more than that."""
    function, tree = definition.function, definition.tree
    if function is None or not isinstance(tree, ast.FunctionDef) or tree.decorator_list != [definition.decorator]:
        return None
    if any(not str(it.__globals__.get("__name__")).startswith("celery.") for it in definition.list_wrappers()):
        return None  # the application's own wrapper expects a value
    lines = [line.rstrip() for line in linecache.getlines(function.__code__.co_filename)]
    for statement in _list_statements(tree):
        match statement.value:
            case ast.Call(ast.Attribute(ast.Name("asyncio"), "run"), [coroutine], []):
                old = lines[statement.lineno - 1 : statement.end_lineno]
                if not _is_whole(statement, old):
                    return None
                awaited = copy.copy(statement)
                awaited.value = ast.Await(coroutine)
                header = lines[tree.lineno - 1]
                indent = old[0].removesuffix(old[0].lstrip())
                return [
                    f"-{header}",
                    f"+{header.replace('def', 'async def', 1)}",
                    *([f" {indent}..."] if statement.lineno > tree.lineno + 1 else []),
                    *(f"-{line}" for line in old),
                    f"+{indent}{ast.unparse(awaited)}",
                ]
    return None


def _list_statements(node: ast.AST) -> Iterator[ast.Expr | ast.Return | ast.Assign | ast.AnnAssign]:
    """Yield the statements of a function that have a value, without those of the functions and classes inside it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Expr | ast.Return | ast.Assign | ast.AnnAssign):
            yield child
        elif not isinstance(child, Definition | ast.ClassDef):
            yield from _list_statements(child)


def _is_whole(statement: ast.stmt, lines: Sequence[str]) -> bool:
    """Return whether these lines hold the statement and nothing else."""
    try:
        return ast.unparse(ast.parse(textwrap.dedent("\n".join(lines)))) == ast.unparse(statement)
    except SyntaxError:
        return False
