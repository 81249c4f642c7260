"""Install something once, even if several threads need it first at the same time."""

import threading
from collections.abc import Callable
from functools import cache, wraps

from harness.core.forks import PerProcess


def run_once(install: Callable[[], None]) -> Callable[[], None]:
    """Like `functools.cache`, but other threads wait for the first call instead of repeating it."""
    lock = PerProcess(threading.RLock)
    cached = cache(install)

    @wraps(install)
    def in_turn() -> None:
        with lock.get():
            cached()

    return cache(in_turn)  # later calls take no lock
