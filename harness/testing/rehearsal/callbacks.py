"""Call a test's `prepare` and `observe`, which may be coroutine functions."""

import asyncio
import atexit
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any


def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function, and await its result if necessary."""
    result = function(*args, **kwargs)
    if not inspect.isawaitable(result):
        return result
    with ThreadPoolExecutor(1) as thread:  # an async test's own loop is running in this one
        return thread.submit(_get_loop().run_until_complete, _await(result)).result()


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


@cache
def _get_loop() -> asyncio.AbstractEventLoop:
    """Return the one loop of all rehearsals, because an async engine's pooled connections belong to their loop."""
    loop = asyncio.new_event_loop()
    atexit.register(loop.close)
    return loop
