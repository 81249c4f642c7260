"""Read how the code around an `await` would treat a soft time limit that is also a `CancelledError`."""

import ast
import gc
import inspect
import linecache
from asyncio import CancelledError
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any

from harness.failures.frames import predates_process
from harness.transaction.guesses.ownership import is_application
from harness.transaction.guesses.references import read_global


@dataclass
class Clause:
    """An `except` clause, or a `suppress()` block, that would catch such an exception."""

    #: Whether it would catch the pool's own exception too.
    catches_limit: bool
    may_raise: bool = False
    may_swallow: bool = True
    #: Whether its statement has a clause that names the limit.
    names_limit: bool = False
    #: Whether its statement has a clause for `Exception`, which would take the limit for an ordinary error.
    names_any_error: bool = False


def has_cleanup(clauses: Iterable[Clause]) -> bool:
    """Return whether clauses catch a cancellation to raise it again, and the innermost has no other for the limit."""
    found = [clause for clause in clauses if not clause.catches_limit]
    if not found or found[0].names_limit or not found[0].may_raise:
        return False
    return found[0].names_any_error or all(clause.may_raise for clause in found)


def is_swallowed(clauses: Iterable[Clause], *, has_returned: bool) -> bool:
    """Return whether the last frame that the exception has reached may have stopped it as a cancellation.

    Args:
        has_returned: Whether the handler has returned. Until then, it may be cleaning up before it raises.
    """
    is_caught = False
    for clause in clauses:
        is_caught = clause.catches_limit
        if is_caught and not clause.may_raise:
            return False
        if not is_caught and clause.may_swallow:
            return True
    return has_returned and not is_caught


def find_clauses(frame: FrameType, line: int, limit: type) -> Iterator[Clause]:
    """Yield the clauses of the statements that enclose a line, innermost first."""
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    if not _is_source_of(frame.f_code, source):
        names_any_error = not {"Exception", "BaseException"}.isdisjoint(frame.f_code.co_names)
        yield from (replace(clause, names_any_error=names_any_error) for clause in find_exit_clauses(frame, limit))
        return
    for node in reversed(list(ast.walk(ast.parse(source)))):
        if not isinstance(node, ast.Try | ast.TryStar | ast.With) or node.lineno < frame.f_code.co_firstlineno:
            continue
        if node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0) and (clause := _select(node, frame, limit)):
            yield clause


def _is_source_of(code: CodeType, source: str) -> bool:
    """Return false if the file is missing, or a deploy has changed it.

    A tool such as typeguard rewrites a function, so differing code counts only if the file is newer than the process.
    """
    functions = _compile_functions(source)
    return code in functions or (len(functions) > 1 and predates_process(code.co_filename))


@lru_cache(maxsize=16)
def _compile_functions(source: str) -> list[CodeType]:
    """Return the code of a module and of everything that it defines, without running any."""
    try:
        found = [compile(source, "<source>", "exec", dont_inherit=True)]
    except SyntaxError, ValueError:
        return []
    for code in found:
        found.extend(each for each in code.co_consts if isinstance(each, CodeType))
    return found


def find_manager_clauses(holders: list[Any], limit: type, seen: set[int]) -> Iterator[Clause]:
    """Yield the clauses of the application's context managers that `holders` have open, innermost first."""
    for value in reversed(gc.get_referents(*holders)):  # an open block keeps its exit method on the stack
        manager, method = (value.__self__, value.__func__) if type(value) is MethodType else (value, value)
        is_exit = type(method) is FunctionType and method.__name__ in ("__exit__", "__aexit__")
        if is_exit and is_application(method.__globals__):
            yield from _guess_clauses(method.__code__.co_names, limit)
        elif type(manager).__module__ == "contextlib" and id(manager) not in seen:
            seen.add(id(manager))
            generator = getattr(manager, "gen", None)
            stacked = getattr(manager, "_exit_callbacks", ())  # of an `ExitStack`
            yield from find_manager_clauses([generator, *stacked], limit, seen)
            frame = getattr(generator, "ag_frame", None) or getattr(generator, "gi_frame", None)
            if frame is not None and is_application(frame.f_globals):
                yield from find_clauses(frame, frame.f_lineno, limit)


def find_exit_clauses(frame: FrameType, limit: type) -> Iterator[Clause]:
    """Judge a running exit method, or a function without its source, by the classes that it names, under any alias."""
    names = frame.f_code.co_names
    classes = _flatten([value for name in names if issubclass(type(value := frame.f_globals.get(name)), type | tuple)])
    return _guess_clauses((*names, *(each.__name__ for each in classes)), limit)


def _guess_clauses(names: tuple[str, ...], limit: type) -> Iterator[Clause]:
    """Judge an exit method, or a function that has no source, by the names that it uses."""
    if "CancelledError" in names:
        yield Clause(catches_limit=False, may_raise=True, names_limit=limit.__name__ in names)
    elif limit.__name__ in names or "Exception" in names:
        yield Clause(catches_limit=True)


def _select(node: ast.Try | ast.TryStar | ast.With, frame: FrameType, limit: type) -> Clause | None:
    """Return the first clause of a statement that matches."""
    handlers = list(_list_handlers(node, frame))
    for classes, body in handlers:
        catches_limit = any(each in limit.__mro__ for each in classes)
        if catches_limit or CancelledError in classes:
            kinds = {type(each) for statement in body for each in ast.walk(statement)}
            may_leave = bool(kinds & {ast.Return, ast.Break, ast.Continue})
            return Clause(
                catches_limit,
                may_raise=ast.Raise in kinds,
                may_swallow=may_leave or not isinstance(body[-1], ast.Raise),
                names_limit=any(limit in named for named, _ in handlers),
                names_any_error=any(Exception in named or BaseException in named for named, _ in handlers),
            )
    return None


def _list_handlers(
    node: ast.Try | ast.TryStar | ast.With, frame: FrameType
) -> Iterator[tuple[list[type], list[ast.stmt]]]:
    """Yield the classes and the body of each clause."""
    if isinstance(node, ast.With):
        for item in reversed(node.items):
            if isinstance(call := item.context_expr, ast.Call) and _resolve(call.func, frame) is suppress:
                yield _flatten([_resolve(each, frame) for each in call.args]), [ast.Pass()]
    else:
        for handler in node.handlers:
            yield _flatten(_resolve(handler.type, frame) if handler.type else BaseException), handler.body


def _resolve(node: ast.expr, frame: FrameType) -> object:
    """Return the value of an expression without running the application's code, other than an import, or else None."""
    match node:
        case ast.Name(name):
            read_global(frame.f_globals, name)
            return {**frame.f_builtins, **frame.f_globals, **frame.f_locals}.get(name)
        case ast.Attribute(owner, name):
            return inspect.getattr_static(_resolve(owner, frame), name, None)
        case ast.Tuple(items):
            return [_resolve(item, frame) for item in items]
        case ast.BinOp(left, ast.Add(), right):
            return [_resolve(left, frame), _resolve(right, frame)]
        case ast.Starred(value) | ast.Call(ast.Name("tuple"), [value]):
            return _resolve(value, frame)
        case ast.Call(function) if ast.unparse(function).endswith("get_cancelled_exc_class"):  # AnyIO
            return CancelledError
    return None


def _flatten(value: object) -> list[type]:
    if isinstance(value, tuple | list):
        return [each for item in value for each in _flatten(item)]
    return [value] if isinstance(value, type) else []
