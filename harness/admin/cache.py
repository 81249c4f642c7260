"""A short-lived cache for queries that many console users run concurrently."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Any, TypeVar

#: Results are cached for EVERY seconds, or SHARE times their query's duration, which bounds the database load.
EVERY, SHARE = 1.0, 10.0
#: Seconds for which an expired result is still served while it is refreshed.
GRACE = 3.0
#: Maximum number of entries.
MOST = 200

T = TypeVar("T")


@dataclass(slots=True)
class _Answer:
    lock: threading.Lock = field(default_factory=threading.Lock)
    value: Any = None
    until: float = -inf


class QueryCache:
    """Recent results by key. Keys must include the caller's rights."""

    def __init__(self) -> None:
        self._answers: OrderedDict[Hashable, _Answer] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, question: Hashable, find: Callable[[], T], grace: float = 0.0) -> T:
        """Return the cached result, or call `find`. Callers must not modify the result.

        For `grace` seconds after expiry, the old result is returned while a thread refreshes it.
        """
        with self._lock:
            answer = self._answers.setdefault(question, _Answer())
            self._answers.move_to_end(question)
            if len(self._answers) > MOST:
                self._answers.popitem(last=False)
        now = time.monotonic()
        if answer.until <= now < answer.until + grace:
            if answer.lock.acquire(blocking=False):
                threading.Thread(target=self._renew, args=(answer, find), daemon=True).start()
        elif now >= answer.until:
            with answer.lock:  # concurrent callers wait for the same result
                if time.monotonic() >= answer.until:
                    self._find(answer, find)
        found: T = answer.value
        return found

    def _renew(self, answer: _Answer, find: Callable[[], Any]) -> None:
        try:
            self._find(answer, find)
        except Exception:  # the next caller retries and sees the error
            answer.until = -inf
        finally:
            answer.lock.release()

    @staticmethod
    def _find(answer: _Answer, find: Callable[[], Any]) -> None:
        begun = time.monotonic()
        answer.value = find()
        answer.until = begun + max(EVERY, (time.monotonic() - begun) * SHARE) - 0.05

    def forget(self) -> None:
        """Clear the cache after a change."""
        with self._lock:
            self._answers.clear()
