"""Bound the time that a pool spends waiting, so that the jobs of one key cannot occupy it."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

#: The longest wait in seconds, and the share of its time that a process or thread of the pool may wait.
MAX_WAIT = 0.3
WAIT_SHARE = 0.25
#: Any job waits this many seconds in its worker, because going through the inbox would take longer.
MIN_WAIT = 0.002


class WaitBudget(threading.local):
    """The time for which one process or thread may still wait in the pool, instead of sending a job to the inbox."""

    _spent_until = 0.0

    def get_remaining(self) -> float:
        """Return the seconds that the next job may wait."""
        return max(MAX_WAIT - max(self._spent_until - time.monotonic(), 0.0) * WAIT_SHARE, MIN_WAIT)

    @contextmanager
    def spend(self) -> Iterator[None]:
        """Charge the duration of the block."""
        began = time.monotonic()
        try:
            yield
        finally:
            self._spent_until = max(self._spent_until, began) + (time.monotonic() - began) / WAIT_SHARE
