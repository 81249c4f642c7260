"""Threads and locks of the operating system, which gevent's monkey patching would replace."""

import _thread
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from harness.core.tracers import IS_UNTRACED, untraced

#: A reentrant lock that gevent does not replace. Its own locks can miss a release by another native thread.
NativeLock = _thread.RLock

#: The IDs of the threads that `start_native_thread` is running. Such a thread has no name to be known by.
NATIVE_THREADS: set[int] = set()


class NativeEvent:
    """An event for one waiting thread. Any thread or greenlet may set it, and a successful wait clears it."""

    def __init__(self) -> None:
        self._lock = get_native("_thread", "allocate_lock", _thread.allocate_lock)()
        self.clear()

    def set(self) -> None:
        with suppress(RuntimeError):  # it is already set
            self._lock.release()

    def clear(self) -> None:
        self._lock.acquire(blocking=False)

    def is_set(self) -> bool:
        return not self._lock.locked()

    def wait(self, timeout: float) -> bool:
        return bool(self._lock.acquire(timeout=timeout))


def create_event() -> tuple[Callable[[], object], Callable[[float], bool]]:
    """Return the `set` and `wait` of an event. A native thread may set it while the calling greenlet waits."""
    if not is_green():
        event = NativeEvent()
        return event.set, event.wait
    green = sys.modules["gevent.event"].Event()
    return partial(sys.modules["gevent"].get_hub().loop.run_callback_threadsafe, green.set), green.wait


def call_blocking[T](function: Callable[[], T]) -> T:
    """Call `function`, in a native thread under gevent, where the database driver would block every greenlet."""
    if not is_green():
        return function()
    if IS_UNTRACED.get():
        function = untraced()(function)

    def call() -> tuple[T | None, Exception | None]:  # gevent would print the traceback of an expected error
        try:
            return function(), None
        except Exception as error:
            return None, error

    result, error = sys.modules["gevent"].get_hub().threadpool.apply(call)
    if error is not None:
        raise error
    return cast(T, result)


def start_native_thread(function: Callable[[], object]) -> None:
    """Call `function` in a daemon thread that no busy greenlet can hold up, and that is not traced."""

    def run() -> None:
        thread = get_native("_thread", "get_ident", _thread.get_ident)()
        NATIVE_THREADS.add(thread)
        try:
            function()
        finally:
            NATIVE_THREADS.discard(thread)

    get_native("_thread", "start_new_thread", _thread.start_new_thread)(untraced()(run), ())


def get_native(module: str, name: str, usual: Callable[..., Any]) -> Any:
    """Return a function as it was before gevent's monkey patching."""
    get_original = _find_in_gevent("get_original")
    return get_original(module, name) if get_original else usual


def is_green() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    is_patched = _find_in_gevent("is_module_patched")
    return is_patched is not None and bool(is_patched("threading"))


def _find_in_gevent(name: str) -> Any:
    """Return a function of `gevent.monkey`, or None. Another thread may still be importing that module."""
    return getattr(sys.modules.get("gevent.monkey"), name, None)
