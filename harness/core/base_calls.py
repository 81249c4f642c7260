"""Recognise task classes whose `__call__` expects the injected arguments, as release 0.1.0 passed them.

Such a method has the same `(*args, **kwargs)` signature as one that expects only the sent arguments, so the names in
its body are the only evidence. `JobTask.inject_into_call` overrides the result.
"""

import inspect
from collections.abc import Callable, Collection, Iterator
from types import CodeType, FunctionType

#: Globals and attributes that reveal an unnamed use, as in `isinstance(arg, Session)` or `args[0].execute(...)`.
_TELLTALES = {"Session", "Job", "execute"}


def expects_injected(
    cls: type, injected: Collection[str], read_signature: Callable[[FunctionType], inspect.Signature]
) -> bool:
    """Return whether a `__call__` that `cls` defines or inherits uses one of the `injected` parameters.

    A class that does not derive from `JobTask` may open a session of its own, so only its parameters count.
    """
    for method, owner in find_calls(cls).items():
        if read_signature(method).parameters.keys() & injected:
            return True
        if hasattr(owner, "inject_into_call") and any(_find_uses(method.__code__, {*injected, "session", "job"})):
            return True
    return False


def find_calls(cls: type) -> dict[FunctionType, type]:
    """Map each `__call__` that `cls` defines or inherits to the class that defines it."""
    # A job's class wraps the method that it inherits. The last class in the MRO to have a method has defined it.
    owners = {inspect.unwrap(vars(base)["__call__"]): base for base in cls.__mro__ if "__call__" in vars(base)}
    return {method: owner for method, owner in owners.items() if inspect.isfunction(method)}


def _find_uses(code: CodeType, names: set[str]) -> Iterator[str]:
    yield from names.intersection((*code.co_varnames, *code.co_cellvars, *code.co_consts))
    yield from _TELLTALES.intersection(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_uses(constant, names)
