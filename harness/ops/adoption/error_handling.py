"""Read from a function's syntax tree what it does with its errors."""

import ast
import re
from collections.abc import Iterable, Iterator, Sequence

_RETRY = re.compile(r"\.retry$")
#: The calls with which an `except` clause reports an error or passes it on.
_REPORTING = re.compile(
    r"(?i:log\w*)\.(debug|info|warning|error|exception|critical)$|\.(retry|rollback)$|capture_exception$"
    r"|^(str|repr|type|print|min|max)$|(Error|Exception)$"
)
_LAST_RETRY = re.compile(r"\brequest\.retries( \+ 1)? (>=?|==) (?!0\b)")
_RETRIES_LEFT = re.compile(r"\brequest\.retries( \+ 1)? <")


def only_reports(handler: ast.ExceptHandler) -> bool:
    """Return whether an `except` clause only logs, rolls back, retries or raises, and so records no failure."""
    return all(_REPORTING.search(ast.unparse(it.func)) for it in _walk(handler.body) if isinstance(it, ast.Call))


def can_swallow(handler: ast.ExceptHandler) -> bool:
    """Return whether an `except` clause has a way to end without raising or retrying."""
    return bool(_list_exits(handler.body))


def find_giving_up(function: ast.AST) -> Iterator[ast.stmt | ast.ExceptHandler]:
    """Yield the places at which a function that retries can go on without an error, instead of trying again."""
    has_retry = bool(_list_retries([function]))

    def search(node: ast.AST) -> Iterator[ast.stmt | ast.ExceptHandler]:
        if isinstance(node, ast.Try):
            for handler in _list_reachable_handlers(node):
                follows_retries = _catches(handler, "MaxRetriesExceededError", "RetryError") or _list_retries([handler])
                if follows_retries and can_succeed(handler.body, after=node):
                    yield handler
                    return
        elif isinstance(node, ast.If) and has_retry:
            test = ast.unparse(node.test)
            returns_at_limit = _LAST_RETRY.search(test) and _list_exits(node.body) == {"return"}
            retries_below_limit = _RETRIES_LEFT.search(test) and _list_retries(node.body)
            if returns_at_limit or (retries_below_limit and can_succeed(node.orelse, after=node)):
                yield node
        elif isinstance(node, ast.For | ast.While) and _is_retry_loop(node) and not raises_from(node.lineno):
            yield node
        for child in ast.iter_child_nodes(node):
            yield from search(child)

    def can_succeed(block: Sequence[ast.stmt], after: ast.stmt) -> bool:
        exits = _list_exits(block)
        return "return" in exits or ("end" in exits and not raises_from((after.end_lineno or 0) + 1))

    def raises_from(line: int) -> bool:
        return any(isinstance(it, ast.stmt) and it.lineno >= line and _raises(it) for it in ast.walk(function))

    return search(function)


def _list_exits(block: Sequence[ast.stmt]) -> set[str]:
    """Return how a block can finish without an exception: by a `return`, or by reaching its `end`."""
    exits = set[str]()
    for statement in block:
        if _raises(statement):
            return exits
        match statement:
            case ast.Return():
                found = {"return"}
            case ast.If():
                found = _list_exits(statement.body) | _list_exits(statement.orelse)
            case ast.With() | ast.AsyncWith():
                found = _list_exits(statement.body)
            case ast.Try():
                handled = (_list_exits(it.body) for it in _list_reachable_handlers(statement))
                found = _list_exits(statement.body + statement.orelse).union(*handled)
            case _:
                found = {"end"}
        exits |= found - {"end"}
        if "end" not in found:
            return exits
    return exits | {"end"}


def _raises(statement: ast.stmt) -> bool:
    calls_retry = isinstance(statement, ast.Expr | ast.Return) and bool(_list_retries([statement]))
    return calls_retry or isinstance(statement, ast.Raise)


def _list_reachable_handlers(node: ast.Try) -> list[ast.ExceptHandler]:
    """Leave out `except MaxRetriesExceededError` around `retry(exc=error)`, whose last call raises `error` instead."""
    calls = _list_retries(node.body)
    has_own_error = calls and all(any(keyword.arg == "exc" for keyword in call.keywords) for call in calls)
    return [it for it in node.handlers if not (has_own_error and _catches(it, "MaxRetriesExceededError"))]


def _catches(handler: ast.ExceptHandler, *names: str) -> bool:
    return handler.type is not None and ast.unparse(handler.type).endswith(names)


def _is_retry_loop(loop: ast.For | ast.While) -> bool:
    """Return whether a loop counts attempts, and ends at the first that raises nothing."""
    counts = (
        ast.unparse(loop.iter).startswith("range(") if isinstance(loop, ast.For) else type(loop.test) is ast.Compare
    )
    attempts = [it.body + it.orelse for it in loop.body if isinstance(it, ast.Try) and it.handlers]
    return counts and any(isinstance(it, ast.Return | ast.Break) for attempt in attempts for it in _walk(attempt))


def _list_retries(nodes: Iterable[ast.AST]) -> list[ast.Call]:
    return [it for it in _walk(nodes) if isinstance(it, ast.Call) and _RETRY.search(ast.unparse(it.func))]


def _walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return (inner for node in nodes for inner in ast.walk(node))
