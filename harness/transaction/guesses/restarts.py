"""Recognise an object that starts its asyncio task again once that has ended.

Such a task ends with its job, so that the next job gets one with its own transaction and context variables. A surviving
task cannot be given those, because it may still be doing the earlier job's work.
"""

import dis
import inspect
import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from types import CodeType, FunctionType


def is_restarted(owner: object, attribute: str, starters: Sequence[CodeType]) -> bool:
    """Return whether the code that started a task asks if it is done, or reads a flag that its end resets.

    Args:
        attribute: The attribute of `owner` that keeps the task.
        starters: The function that created the task, and its nearest callers.
    """
    methods = [code for code in starters if code is starters[0] or code in _find_methods(owner, [code.co_name])]
    helpers = [helper for code in methods for helper in _find_methods(owner, code.co_names) if helper not in starters]
    for code in (*starters, *helpers):
        names = set(_list_reads(code))
        if attribute in names and names & {"done", "cancelled"}:
            return True
    flags = {name for code in methods for name in _list_reads(code)}
    callbacks = [each for code in methods for each in _find_callbacks(code)]
    return any(name in flags for code in (*helpers, *callbacks) for name in _list_resets(code))


def _find_methods(owner: object, names: Sequence[str]) -> Iterator[CodeType]:
    for name in names:
        member = inspect.getattr_static(type(owner), name, None)
        if isinstance(function := member.fget if isinstance(member, property) else member, FunctionType):
            yield function.__code__


def _find_callbacks(code: CodeType) -> Iterator[CodeType]:
    """Yield the nested functions that may run as a task ends."""
    adds_callback = "add_done_callback" in code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType) and (adds_callback or each.co_flags & inspect.CO_COROUTINE):
            yield each


def _list_reads(code: CodeType) -> Iterator[str]:
    """Yield the attributes that a function and its comprehensions read."""
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_ATTR")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_reads(constant)


def _list_resets(code: CodeType) -> Iterator[str]:
    """Yield the attributes of `self` that a method sets to None or False, or to any constant as it cleans up."""
    instructions = [each for each in dis.get_instructions(code) if each.argval != "self"]
    cleanup_line = min(_list_cleanup_lines(code), default=math.inf)
    for value, store in pairwise(instructions):
        is_cleanup = _get_line(store) >= cleanup_line  # the order of instructions depends on the version of Python
        is_constant = value.opname in ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_ATTR")  # the last, as for an enum
        if store.opname == "STORE_ATTR" and (value.argrepr in ("None", "False") or (is_cleanup and is_constant)):
            yield store.argval
    if "setattr" in code.co_names:  # a lambda cannot assign
        yield from (each for each in code.co_consts if isinstance(each, str))


def _list_cleanup_lines(code: CodeType) -> Iterator[int]:
    """Yield the first line of each `finally` clause, and of any other handler that may catch a cancellation."""
    names_cancellation = "CancelledError" in code.co_names or "BaseException" in code.co_names
    steps = (each for each in dis.get_instructions(code) if not each.opname.startswith(("LOAD_", "BUILD_TUPLE")))
    for previous, step in pairwise(steps):
        is_selective = step.opname in ("CHECK_EXC_MATCH", "WITH_EXCEPT_START")
        if previous.opname == "PUSH_EXC_INFO" and (names_cancellation or not is_selective):
            yield _get_line(step)


def _get_line(instruction: dis.Instruction) -> int:
    return (instruction.positions.lineno or 0) if instruction.positions else 0
