"""Start, restart and stop the sidecars of an elected worker."""

import logging
import os
import signal
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from harness.core import failpoints
from harness.runtime import Runtime
from harness.worker.fresh import Launcher
from harness.worker.sidecars import CRASHED, run_sidecar, start_child

log = logging.getLogger("harness")

#: Seconds between a sidecar's SIGTERM and its SIGKILL.
GRACE = 5.0


class Supervisor:
    """The sidecar processes of the worker with the node name `worker`. Its methods are thread-safe."""

    def __init__(self, harness: Runtime, worker: str, launcher: Launcher) -> None:
        self.harness, self.worker = harness, worker
        #: None if sidecars must be forked: to inherit a test's fail points, or because a fresh process has failed.
        self._launcher: Launcher | None = None if failpoints.watcher else launcher
        self._running: dict[str, int] = {}
        #: The deadline of each process that has been sent SIGTERM.
        self._stopping: dict[int, float] = {}
        self._lock = threading.Lock()
        self._is_closed = False

    def run_only(self, roles: Collection[str], *, may_fork: bool = False) -> None:
        """Start the sidecars in `roles` that are not running, and signal the others to stop.

        `may_fork` says that the worker has no threads yet. A fork is faster than a fresh process, and shares memory.
        """
        with self._lock:
            if self._is_closed:
                return
            for role in self._running.keys() - set(roles):
                log.info("Another worker has taken over the %s.", role)
                self._terminate(role)
            self._reap_stopping()
            for role in roles:
                if role in self._running:
                    if (code := _get_exit_code(self._running[role])) is None:
                        continue
                    del self._running[role]
                    log.warning("the %s has ended; starting another one", role)
                    if code > 0 and code != CRASHED:
                        self._launcher = None
                self._running[role] = self._start(role, may_fork)
                log.info("This worker is elected to run the %s: pid %d", role, self._running[role])

    def close(self) -> None:
        """Stop every sidecar and wait for it."""
        with self._lock:
            self._is_closed = True
            for role in list(self._running):
                self._terminate(role)
            while self._stopping:
                time.sleep(0.02)
                self._reap_stopping()

    def _start(self, role: str, may_fork: bool) -> int:
        if self._launcher is not None and not may_fork:
            try:
                return self._launcher.spawn(role)
            except (LookupError, OSError) as error:
                log.warning("Cannot start the %s in a fresh process, so the worker forks it: %s", role, error)
                self._launcher = None
        return start_child(partial(run_sidecar, self.harness, role, self.worker))

    def _terminate(self, role: str) -> None:
        pid = self._running.pop(role)
        if _get_exit_code(pid) is None:
            os.kill(pid, signal.SIGTERM)
            self._stopping[pid] = time.monotonic() + GRACE

    def _reap_stopping(self) -> None:
        for pid, deadline in list(self._stopping.items()):
            if _get_exit_code(pid) is not None:
                del self._stopping[pid]
            elif time.monotonic() > deadline:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def _get_exit_code(pid: int) -> int | None:
    """Reap a child and return its exit code, which is negative for a signal. Return None if it is running."""
    try:
        ended, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return 0
    return os.waitstatus_to_exitcode(status) if ended else None
