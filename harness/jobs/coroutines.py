"""Run the `async def` handler of a job with `atomic=False`."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from typing import Any

from harness.core.errors import UsageError

#: One loop for each process and thread, because the application's pooled connections belong to the loop that opened
#: them. A forked process leaves its parent's entries alone.
_loops: dict[tuple[int, int], asyncio.AbstractEventLoop] = {}


def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine to completion, then cancel the tasks that it left behind, as `asyncio.run()` does."""
    if asyncio._get_running_loop() is not None:
        coroutine.close()
        raise UsageError("An async job cannot run inside an event loop. Send it with delay(), or await its function.")
    key = os.getpid(), threading.get_ident()
    if key not in _loops:
        _loops[key] = asyncio.new_event_loop()
    loop = _loops[key]
    try:
        return loop.run_until_complete(coroutine)
    finally:
        if leftover := asyncio.all_tasks(loop):
            for task in leftover:
                task.cancel()
            loop.run_until_complete(asyncio.wait(leftover))
