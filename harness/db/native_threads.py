"""Threads and locks of the operating system, which gevent's monkey patching would replace."""

import _thread
import sys
from collections.abc import Callable
from typing import Any, TypeVar, cast

T = TypeVar("T")

#: A reentrant lock that gevent does not replace. Its own locks can miss a release by another native thread.
NativeLock = _thread.RLock


def call_blocking(function: Callable[[], T]) -> T:
    """Call `function`, in a native thread under gevent, where the database driver would block every greenlet."""
    is_patched = _find_in_gevent("is_module_patched")
    if is_patched is None or not is_patched("threading"):
        return function()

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
    """Call `function` in a daemon thread that no busy greenlet can hold up."""
    get_native("_thread", "start_new_thread", _thread.start_new_thread)(function, ())


def get_native(module: str, name: str, usual: Callable[..., Any]) -> Any:
    """Return a function as it was before gevent's monkey patching."""
    get_original = _find_in_gevent("get_original")
    return get_original(module, name) if get_original else usual


def _find_in_gevent(name: str) -> Any:
    """Return a function of `gevent.monkey`, or None. Another thread may still be importing that module."""
    return getattr(sys.modules.get("gevent.monkey"), name, None)
