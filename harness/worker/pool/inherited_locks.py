"""Keep a pool process from inheriting a lock that one of the harness's threads holds.

A fork copies a thread's locks but not the thread. The fork therefore waits for a moment while a thread is in a call
that holds one, but not while it waits for a reply.

Any check before the fork is a race. The new process, however, knows what it has inherited. It gives its log streams new
locks. A half-imported module cannot be repaired, so then the process exits as if recycled, before it is initialised,
and the pool forks another.
"""

import io
import logging
import os
import sys
import threading
import time
import traceback
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from types import FrameType
from typing import Any

from billiard.pool import EX_RECYCLE
from celery import bootsteps
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.worker.components import Pool
from kombu.utils.compat import detect_environment

from harness.db.native_threads import NATIVE_THREADS
from harness.worker.sidecars.process import is_worker

#: The fewest and the most seconds between two forks during an import.
MIN_PAUSE = 0.02
MAX_PAUSE = 0.5
#: Seconds after which an import no longer keeps processes from starting, because it may never end.
GIVE_UP_AFTER = 30.0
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

#: Whether the pool is forking. It waits for no import, because its process checks for one: see `_after_fork`.
IS_POOL_FORK = ContextVar("harness_is_pool_fork", default=False)

#: The calls that have outlasted their wait. They probably wait for a server, and must not delay every fork.
_slow_calls: set[FrameType] = set()


class InheritedLocksStep(bootsteps.Step):
    """Guard the forks that replace or add pool processes. The first processes are forked before any thread starts."""

    requires = (Pool,)

    def create(self, worker: Any) -> None:
        if isinstance(worker.pool, PreforkPool) and detect_environment() == "default":  # a greenlet survives a fork
            worker.pool.Pool = _extend(worker.pool.Pool)
            worker.pool.BlockingPool = _extend(worker.pool.BlockingPool)
            delay_unsafe_forks()


def _extend(base: Any) -> type:
    class GuardedPool(base):  # type: ignore[misc]
        is_started = False

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.is_started = True

        def _create_worker_process(self, index: int) -> Any:
            try:
                return super()._create_worker_process(index)
            finally:
                IS_POOL_FORK.set(False)

        def WorkerProcess(self, worker: Any) -> Any:
            """Announce the fork only now, because a receiver of `worker_before_create_process` may fork too."""
            IS_POOL_FORK.set(self.is_started)
            return super().WorkerProcess(worker)

    return GuardedPool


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


class _Imports:
    """The imports of the harness's threads. One in a thread of the application delays no process, as on Celery."""

    def __init__(self) -> None:
        #: The IDs of all threads before the fork, and the threads that the harness has named as its own.
        self._running: set[int] = set()
        self._named: list[threading.Thread] = []
        #: For each importing thread, since when every fork has found it importing.
        self._since: dict[int, float] = {}

    def note(self) -> None:
        """Record, before a fork, what the new process cannot find out."""
        self._running = set(sys._current_frames())  # `threading` does not know the threads of C extensions
        self._named = [thread for thread in threading.enumerate() if thread.name.startswith("harness-")]
        self._since = {thread: self._since.get(thread, time.monotonic()) for thread in self._list_threads()}

    def get_shortest_duration(self) -> float | None:
        """Return the seconds for which the newest of the imports has delayed the pool, or None if there is none."""
        now = time.monotonic()
        return min((now - self._since.get(thread, now) for thread in self._list_threads()), default=None)

    def _list_threads(self) -> set[int]:
        locks = getattr(sys.modules["_frozen_importlib"], "_module_locks", {}).copy()
        owners = (getattr(lock(), "owner", None) for lock in locks.values())
        foreign = self._running - {thread.ident for thread in self._named} - NATIVE_THREADS
        return {owner for owner in owners if owner is not None} - foreign - {threading.get_ident()}


_IMPORTS = _Imports()


def _before_fork() -> None:
    if IS_POOL_FORK.get():
        _IMPORTS.note()


def _after_fork() -> None:
    if not IS_POOL_FORK.get():
        return
    IS_POOL_FORK.set(False)  # this process never returns to the pool, and its tasks may fork
    seconds = _IMPORTS.get_shortest_duration()
    if seconds is not None and seconds < GIVE_UP_AFTER:
        time.sleep(min(MIN_PAUSE + seconds / 2, MAX_PAUSE))
        os._exit(EX_RECYCLE)
    _reset_streams()


def _reset_streams() -> None:
    """Replace the locks of the log streams' buffers. After a fork, Python replaces only those of the handlers."""
    streams = [sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr]
    for handler in [*getattr(logging, "_handlerList", ())]:
        with suppress(Exception):  # it has no stream, or computes one
            streams.append(handler().stream)
    for stream in streams:
        buffer: Any = stream.buffer if isinstance(stream, io.TextIOWrapper) else None
        if type(buffer) is io.BufferedWriter and type(buffer.raw) is io.FileIO and not buffer.closed:
            # This also drops the buffered bytes, which the parent writes itself.
            io.BufferedWriter.__init__(buffer, buffer.raw)


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
