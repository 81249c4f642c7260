"""A short-lived cache for queries that many console users run concurrently."""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from harness.core.forks import after_fork, detect_fork
from harness.core.tracers import untraced

#: Results are cached for EVERY seconds, or SHARE times their query's duration, which bounds the database load.
EVERY = 1.0
SHARE = 10.0
#: Background refreshes divide that load among themselves, which extends a result's lifetime by up to this factor.
MAX_STRETCH = 4
#: Seconds for which an expired result is still served while it is refreshed.
GRACE = 3.0
#: A slow query's grace is this many times its duration, up to MAX_GRACE seconds, so that a page seldom waits for it.
GRACE_FACTOR = 150.0
MAX_GRACE = 30.0
#: Maximum number of entries.
MAX_ENTRIES = 200


@dataclass(slots=True)
class _CacheEntry:
    lock: threading.Lock = field(default_factory=threading.Lock)
    value: Any = None
    until: float = -inf
    #: The duration of its last background refresh.
    seconds: float = 0.0
    #: The grace that the duration of its last query justifies.
    grace: float = 0.0


class QueryCache:
    """Recent results by key. Keys must include the caller's rights."""

    def __init__(self) -> None:
        self._reset()
        after_fork(self._reset)

    def _reset(self) -> None:
        self._entries: OrderedDict[Hashable, _CacheEntry] = OrderedDict()
        self._lock = threading.Lock()

    def get[T](self, key: Hashable, query: Callable[[], T], grace: float = 0.0) -> T:
        """Return the cached result, or call `query`. Callers must not modify the result.

        For `grace` seconds after expiry, the old result is returned while a thread refreshes it. Unless `grace` is 0,
        a slow query extends it.
        """
        detect_fork()
        with self._lock:
            entry = self._entries.setdefault(key, _CacheEntry())
            self._entries.move_to_end(key)
            if len(self._entries) > MAX_ENTRIES:
                self._entries.popitem(last=False)
        now, grace = time.monotonic(), grace and max(grace, entry.grace)
        if entry.until <= now < entry.until + grace:
            if entry.lock.acquire(blocking=False):
                threading.Thread(target=self._refresh, args=(entry, query), daemon=True).start()
        elif now >= entry.until:
            with entry.lock:  # concurrent callers wait for the same result
                if time.monotonic() >= entry.until:
                    self._load(entry, query)
        found: T = entry.value
        return found

    @untraced()
    def _refresh(self, entry: _CacheEntry, query: Callable[[], Any]) -> None:
        now = time.monotonic()
        with self._lock:
            in_use = [each for each in self._entries.values() if each is not entry and now < each.until + GRACE]
        try:
            entry.seconds = self._load(entry, query, sum(each.seconds for each in in_use))
        except Exception:  # the next caller retries and sees the error
            entry.until = -inf
        finally:
            entry.lock.release()

    @staticmethod
    def _load(entry: _CacheEntry, query: Callable[[], Any], others: float = 0.0) -> float:
        """Run the query and return its duration. `others` is the total duration of the other queries in use."""
        started = time.monotonic()
        entry.value = query()
        seconds = time.monotonic() - started
        entry.grace = min(seconds * GRACE_FACTOR, MAX_GRACE)
        entry.until = started + max(EVERY, min(seconds + others, seconds * MAX_STRETCH) * SHARE) - 0.05
        return seconds

    def clear(self) -> None:
        """Clear the cache after a change."""
        detect_fork()
        with self._lock:
            self._entries.clear()
