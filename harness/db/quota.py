"""Bound the connections on which the tasks of one process do the harness's bookkeeping."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from harness.db.errors import DatabaseUnavailable

#: The connections that the threads or greenlets of a worker share, unless `harness_pool_size` is higher.
SHARED_CONNECTIONS = 4
#: If no connection becomes free for this many seconds, that counts as an outage. A long queue alone does not.
TIMEOUT = 30.0
#: Seconds for which `OneAtATime` lets a thread wait.
LONGEST_TURN = 0.5


class Quota:
    """Lets `size` threads or greenlets use a connection at a time, in order of arrival. Nested use counts once."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = threading.Lock()
        self._thread = threading.local()
        #: The first `size` entries have their turn. A semaphore would let newcomers overtake.
        self._line: deque[threading.Event] = deque()
        self._moved_at = 0.0

    @contextmanager
    def take(self) -> Iterator[None]:
        """Wait for a turn. Raises DatabaseUnavailable."""
        if getattr(self._thread, "is_exempt", False):
            yield
            return
        turn = threading.Event()
        try:
            with self._lock:
                self._line.append(turn)
                is_first = len(self._line) <= self._size
            while not (is_first or turn.wait(TIMEOUT)):
                if time.monotonic() - self._moved_at >= TIMEOUT:
                    raise DatabaseUnavailable(
                        f"the worker's {self._size} shared connections were busy for {TIMEOUT:g} s. If PostgreSQL is "
                        "healthy, raise harness_pool_size"
                    )
            with self.exempt():
                yield
        finally:
            self._leave(turn)

    def _leave(self, turn: threading.Event) -> None:
        with self._lock:
            position = self._line.index(turn)
            del self._line[position]
            if position < self._size <= len(self._line):
                self._moved_at = time.monotonic()
                self._line[self._size - 1].set()

    @contextmanager
    def exempt(self) -> Iterator[None]:
        """Let the calling thread connect without waiting for a turn."""
        before = getattr(self._thread, "is_exempt", False)
        self._thread.is_exempt = True
        try:
            yield
        finally:
            self._thread.is_exempt = before


class OneAtATime(Quota):
    """Lets threads share one connection. One that has waited for `LONGEST_TURN` opens another instead of failing."""

    def __init__(self) -> None:
        super().__init__(1)
        self._turn = threading.RLock()

    @contextmanager
    def take(self) -> Iterator[None]:
        is_mine = self._turn.acquire(timeout=LONGEST_TURN)
        try:
            yield
        finally:
            if is_mine:
                self._turn.release()
