"""Recognise the asyncio tasks that `gather()` and `as_completed()` leave running when their caller moves on.

The caller has awaited them, and often has no handle to cancel them with. asyncio keeps that state only in the callback
that it adds to each task.
"""

import asyncio
import inspect
from typing import Any


def is_given_up(future: asyncio.Future[Any]) -> bool:
    """Return whether a handler that has returned had stopped waiting for `future` in one of those functions."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__module__", None) != "asyncio.tasks":
            continue
        if callback.__qualname__.startswith("_AsCompletedIterator."):
            return True
        if callback.__qualname__.startswith("gather."):
            outer = inspect.getclosurevars(callback).nonlocals.get("outer")
            if outer is not None and (_has_raised_in_caller(outer) or is_given_up(outer)):
                return True
    return False


def _has_raised_in_caller(gathered: asyncio.Future[Any]) -> bool:
    return gathered.done() and not gathered._log_traceback  # which is set until the error is retrieved
