"""Tell every process of a worker that it is shutting down. Celery tells only the main one."""

import math
import mmap
import time
from collections.abc import Callable

#: Seconds for which a wait for a server continues during a shutdown, so that a short interruption repeats no work.
GRACE = 2.0
#: The same for a wait to record work that cannot be rolled back. It leaves time to exit within ten seconds.
LONG_GRACE = 6.0
_POLL = 0.25


class Shutdown:
    """A flag in one byte of memory, which the worker shares with its pool. Outside a worker it is never set."""

    def __init__(self) -> None:
        self._memory: mmap.mmap | bytearray = bytearray(1)

    def open(self, memory: mmap.mmap) -> None:
        self._memory = memory

    def close(self) -> None:
        self._memory = bytearray(1)

    def announce(self, **_: object) -> None:
        """Set the flag. Safe in a signal handler."""
        self._memory[0] = 1

    @property
    def has_begun(self) -> bool:
        return bool(self._memory[0])


SHUTDOWN = Shutdown()


class Patience:
    """The pauses of one wait for a server. It runs out `get_grace()` seconds after it has noticed a shutdown."""

    def __init__(self, get_grace: Callable[[], float] = lambda: GRACE) -> None:
        self._get_grace = get_grace
        self._deadline = math.inf

    @property
    def has_run_out(self) -> bool:
        now = time.monotonic()
        if SHUTDOWN.has_begun:
            self._deadline = min(self._deadline, now + self._get_grace())
        return now >= self._deadline

    def sleep(self, seconds: float) -> None:
        while seconds > 0 and not self.has_run_out:
            time.sleep(min(seconds, _POLL))
            seconds -= _POLL
