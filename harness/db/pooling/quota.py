"""Make the threads of one process take turns with the harness's connections."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from harness.db.errors import DatabaseUnavailable, is_unavailable
from harness.db.timeouts import deadlines

#: The connections that the threads or greenlets of a worker share, unless `harness_pool_size` is higher.
SHARED_CONNECTIONS = 4
#: If no connection becomes free for this many seconds, that counts as an outage. A long queue alone does not.
TIMEOUT = 30.0
#: Seconds for which `OneAtATime` lets a thread wait.
LONGEST_TURN = 0.5
#: Seconds between a waiting thread's looks at how those ahead of it have fared.
_POLL = 0.25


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
            if not is_first:
                self._wait(turn)
            with self.exempt():
                yield
        finally:
            self._leave(turn)

    def _wait(self, turn: threading.Event) -> None:
        while not turn.wait(TIMEOUT):
            if time.monotonic() - self._moved_at >= TIMEOUT:
                raise DatabaseUnavailable(
                    f"the worker's {self._size} shared connections were busy for {TIMEOUT:g} s. If PostgreSQL is "
                    "healthy, raise harness_pool_size"
                )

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


class PoolQueue(Quota):
    """Lets any number of threads wait for a pool of `size` connections, for as long as PostgreSQL serves those ahead.

    SQLAlchemy's pool lets newcomers overtake, and gives up after a fixed time. Here a thread gives up once nobody has
    been served for `TIMEOUT` or its own time limit, or for `outage_timeout` seconds if a connection has failed since.
    """

    def __init__(self, size: int, outage_timeout: float) -> None:
        super().__init__(size)
        self._outage_timeout = outage_timeout
        self._served_at = 0.0
        self._failed_at = 0.0

    @contextmanager
    def take(self) -> Iterator[None]:
        with super().take():
            has_failed = False
            try:
                yield
            except Exception as error:
                has_failed = is_unavailable(error)
                raise
            finally:
                if has_failed:
                    self._failed_at = time.monotonic()
                else:
                    self._served_at = time.monotonic()

    def _wait(self, turn: threading.Event) -> None:
        began = time.monotonic()
        patience = min(deadlines.TIMEOUT.get() or TIMEOUT, TIMEOUT)
        while not turn.wait(_POLL):
            since = max(began, self._served_at)
            waited = time.monotonic() - since
            if waited >= patience or (self._failed_at > since and waited >= self._outage_timeout):
                raise DatabaseUnavailable(
                    f"none of this process's {self._size} connections finished a transaction in {waited:.0f} s. "
                    "If PostgreSQL is healthy, raise harness_pool_size"
                )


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
