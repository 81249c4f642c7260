"""Let a stopping worker wait for a silent PostgreSQL once, and not again in each step of its shutdown."""

import math
import time
from collections.abc import Callable
from typing import Any

from harness.core.shutdown import SHUTDOWN

#: Seconds that a stopping worker waits for a new connection.
CONNECT_TIMEOUT = 3
#: Seconds after which it tries again. A worker whose handlers are still running needs the server when it returns.
_PAUSE = 4.0


class SilentServer:
    """Whether a connection has just timed out during this process's shutdown."""

    def __init__(self) -> None:
        self._until = -math.inf

    @property
    def is_given_up(self) -> bool:
        return time.monotonic() < self._until

    def note_failure(self, error: Exception) -> None:
        """Give the server up for a while if a stopping worker's connection got no answer."""
        if SHUTDOWN.has_begun and is_timeout(error):
            self._until = time.monotonic() + _PAUSE


def is_timeout(error: Exception) -> bool:
    """Return whether a connection failed for lack of an answer. The drivers give that no error code."""
    return "timeout expired" in str(error)


def connect_unless_given_up(dbapi: Any, connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a dialect's `connect`, with a short timeout during a shutdown."""
    if SILENT_SERVER.is_given_up:
        raise dbapi.OperationalError("PostgreSQL does not answer, and the worker is shutting down")
    if SHUTDOWN.has_begun:
        options["connect_timeout"] = min(int(options.get("connect_timeout") or 0) or CONNECT_TIMEOUT, CONNECT_TIMEOUT)
    try:
        return connect(*arguments, **options)
    except Exception as error:
        SILENT_SERVER.note_failure(error)
        raise


SILENT_SERVER = SilentServer()
