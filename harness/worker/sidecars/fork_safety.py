"""Keep a pool process from inheriting a lock that one of the harness's threads holds.

A fork copies only the calling thread, so such a lock would never be released. The fork therefore waits for a moment
while a thread is in a call that holds one. It does not wait for a thread that is waiting for a reply.
"""

import os
import sys
import threading
import time
import traceback
from contextvars import ContextVar
from functools import cache
from types import FrameType

from harness.worker.sidecars.process import is_worker

#: Seconds for which a fork waits for an import, whose module the child could never import, and for any other call.
IMPORT_WAIT = 5.0
CALL_WAIT = 0.25
_IMPORT = ("importlib._bootstrap", "_find_and_load")
#: The functions that hold another lock of Python's, by module.
_LOCKING = {
    ("logging", "handle"),
    ("functools", "__get__"),
    ("kombu.utils.objects", "__get__"),
    ("celery.app.base", "finalize"),
}
#: The C functions that release the GIL and take locks of OpenSSL or the resolver.
_NATIVE = {"do_handshake", "getaddrinfo", "load_cert_chain", "load_verify_locations", "set_default_verify_paths"}

#: Whether the pool is forking. It waits for no import, because its process checks for one: see `inherited_locks`.
IS_POOL_FORK = ContextVar("harness_is_pool_fork", default=False)

#: The calls that have outlasted their wait. They probably wait for a server, and must not delay every fork.
_slow_calls: set[FrameType] = set()


@cache
def delay_unsafe_forks() -> None:
    """Have each later fork of the worker's main process wait for a safe moment."""
    os.register_at_fork(before=_wait_for_calls)


def _wait_for_calls() -> None:
    began = time.monotonic()
    while is_worker():
        calls = _find_locking_calls()
        _slow_calls.intersection_update(calls)
        if not (waits := [seconds for call, seconds in calls.items() if call not in _slow_calls]):
            return
        if time.monotonic() - began > max(waits):
            _slow_calls.update(calls)
            return
        time.sleep(0.001)


def _find_locking_calls() -> dict[FrameType, float]:
    """Return the calls in which the harness's other threads may hold a lock, with the seconds to wait for each."""
    calls = {}
    for thread, top in sys._current_frames().items():
        stack = {frame: str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(top)}
        if thread == threading.get_ident() or not any(module.startswith("harness.") for module in stack.values()):
            continue
        if _NATIVE.intersection(top.f_code.co_names):
            calls[top] = CALL_WAIT
        for frame, module in stack.items():
            if (function := (module, frame.f_code.co_name)) in _LOCKING:
                calls[frame] = CALL_WAIT
            elif function == _IMPORT and not IS_POOL_FORK.get():
                calls[frame] = IMPORT_WAIT
    return calls
