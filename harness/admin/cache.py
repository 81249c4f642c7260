"""Answers that many people ask for at once: each is found once, and kept for a moment."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Any, TypeVar

#: Seconds for which an answer is kept. One that takes long is kept for so many times as long, so that open pages can't
#: load the database.
EVERY, SHARE = 1.0, 10.0
#: For so many seconds more it is still good enough for who opens a page, while it is found anew.
GRACE = 3.0
#: So many answers are kept.
MOST = 200

T = TypeVar("T")


@dataclass(slots=True)
class _Answer:
    lock: threading.Lock = field(default_factory=threading.Lock)
    value: Any = None
    until: float = -inf


class Recent:
    """The newest answers by their question. The rights of who asks are a part of the question."""

    def __init__(self) -> None:
        self._answers: OrderedDict[Hashable, _Answer] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, question: Hashable, find: Callable[[], T], grace: float = 0.0) -> T:
        """The last answer while that is fresh, else what `find` returns. Nobody may change it.

        `grace`: for so many seconds after that the last answer is returned all the same, and a thread finds a new one.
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
            with answer.lock:  # who comes meanwhile waits, and gets the same
                if time.monotonic() >= answer.until:
                    self._find(answer, find)
        found: T = answer.value
        return found

    def _renew(self, answer: _Answer, find: Callable[[], Any]) -> None:
        try:
            self._find(answer, find)
        except Exception:  # who asks next finds it, or the error
            answer.until = -inf
        finally:
            answer.lock.release()

    @staticmethod
    def _find(answer: _Answer, find: Callable[[], Any]) -> None:
        begun = time.monotonic()
        answer.value = find()
        answer.until = begun + max(EVERY, (time.monotonic() - begun) * SHARE) - 0.05

    def forget(self) -> None:
        """Somebody has done something: find every answer anew."""
        with self._lock:
            self._answers.clear()
