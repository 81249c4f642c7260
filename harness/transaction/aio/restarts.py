"""Recognise an object that starts its asyncio task again once that has ended.

Such a task ends with its job, so that the next job gets one with its own transaction and context variables. A surviving
task cannot be given those, because it may still be doing the earlier job's work.
"""

import dis
import inspect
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
    callbacks = [each for code in methods for each in code.co_consts if isinstance(each, CodeType)]
    return any(name in flags for code in (*helpers, *callbacks) for name in _list_resets(code))


def _find_methods(owner: object, names: Sequence[str]) -> Iterator[CodeType]:
    for name in names:
        member = inspect.getattr_static(type(owner), name, None)
        if isinstance(function := member.fget if isinstance(member, property) else member, FunctionType):
            yield function.__code__


def _list_reads(code: CodeType) -> Iterator[str]:
    """Yield the attributes that a function and its comprehensions read."""
    yield from (each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_ATTR", "LOAD_METHOD"))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_reads(constant)


def _list_resets(code: CodeType) -> Iterator[str]:
    """Yield the attributes of `self` that a method sets to None or False, or to any constant as it cleans up."""
    instructions = [each for each in dis.get_instructions(code) if each.argval != "self"]
    is_cleanup = False
    for value, store in pairwise(instructions):
        is_cleanup = is_cleanup or value.opname == "PUSH_EXC_INFO"
        is_constant = value.opname in ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_ATTR")  # the last, as for an enum
        if store.opname == "STORE_ATTR" and (value.argrepr in ("None", "False") or (is_cleanup and is_constant)):
            yield store.argval
    if "setattr" in code.co_names:  # a lambda cannot assign
        yield from (each for each in code.co_consts if isinstance(each, str))
