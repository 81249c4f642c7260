"""Keep a forked process from using its parent's connections, locks and threads.

A server that forks in C, such as uWSGI, skips the hooks of `os.register_at_fork`. Whatever holds such state registers
with `after_fork`, and calls `detect_fork` before it uses the state.
"""

import _thread
import os
from collections.abc import Callable
from types import MethodType
from typing import Any
from weakref import ref

#: Each value returns its handler, or None if the handler's object is gone.
_handlers: dict[object, Callable[[], Callable[[], object] | None]] = {}
#: By process ID, because an inherited lock may belong to a thread that the fork left behind.
_locks: dict[int, Any] = {}
#: The process in which the handlers have begun, and that in which they have finished.
_begun = _finished = os.getpid()


def after_fork(handler: Callable[[], object]) -> None:
    """Have each forked process call `handler`, at the latest in its first `detect_fork`.

    A bound method does not keep its object alive.
    """
    detect_fork()  # what this process has created is not inherited
    key = object()
    if isinstance(handler, MethodType):
        forget = _handlers.pop  # the module's names may be gone when the object is
        # WeakMethod's own callback fails at exit, when it is collected together with its object.
        owner = ref(handler.__self__, lambda _: forget(key, None))
        function = handler.__func__
        _handlers[key] = lambda: None if (found := owner()) is None else MethodType(function, found)
    else:
        _handlers[key] = lambda: handler


def detect_fork() -> None:
    """Run the handlers, unless this process already has. Other threads wait until they have finished."""
    global _begun, _finished
    pid = os.getpid()
    if pid == _finished:
        return
    with _locks.setdefault(pid, _thread.RLock()):
        if pid == _begun:  # another thread was first, or a handler is the caller
            return
        _begun = pid
        try:
            for find in _handlers.copy().values():
                if (handler := find()) is not None:
                    handler()
        except BaseException:
            _begun = _finished  # the next call tries again
            raise
        _finished = pid


class PerProcess[T]:
    """A value, such as a lock, that each process creates for itself."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._reset()
        after_fork(self._reset)

    def _reset(self) -> None:
        self._value = self._create()

    def get(self) -> T:
        detect_fork()
        return self._value


os.register_at_fork(after_in_child=detect_fork)
