"""The thread and the event loop that have called `once()`. Only they may use its connection."""

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import closing
from os import dup

from sqlalchemy import Connection
from sqlalchemy.util import greenlet_spawn

from harness.db.dbapi.drivers import get_descriptor, is_asyncpg, unwrap
from harness.db.pooling.event_loop import JobLoop

#: Seconds to wait for an event loop that another thread runs.
_LOOP_TIMEOUT = 10.0


class Caller:
    """Records where the current code runs."""

    def __init__(self, connection: Connection) -> None:
        self._thread = threading.current_thread()
        self._task = asyncio.current_task() if connection.dialect.is_async else None
        self._job_loop = JobLoop.find_running() if self._task else None

    @property
    def may_continue(self) -> bool:
        """Whether it may have outlived its task, and still be performing the step."""
        if self._task is not None:
            return not (self._task.done() or self._task.get_loop().is_closed())
        return self._thread is not threading.current_thread() and self._thread.is_alive()

    def run(self, connection: Connection, operation: Callable[[], None]) -> None:
        """Call a function that uses `connection`, on the caller's event loop if the connection is asynchronous."""
        if self._task is None:
            operation()
            return
        loop = self._task.get_loop()
        if loop.is_closed():
            _run_without_loop(connection, operation)
        elif self._job_loop is not None:
            self._job_loop.run("once()", lambda: greenlet_spawn(operation))
        elif loop.is_running():
            asyncio.run_coroutine_threadsafe(greenlet_spawn(operation), loop).result(_LOOP_TIMEOUT)
        else:
            loop.run_until_complete(greenlet_spawn(operation))


def _run_without_loop(connection: Connection, operation: Callable[[], None]) -> None:
    raw = connection.connection.dbapi_connection
    if is_asyncpg(unwrap(raw)):  # it works only on its own loop, so nothing in its transaction can ever commit
        with socket.socket(fileno=dup(get_descriptor(raw))) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
        return
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(greenlet_spawn(operation))
