"""Start, restart and stop the sidecars of an elected worker."""

import logging
import os
import selectors
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from harness.core import failpoints
from harness.db.timeouts.giving_up import SILENT_SERVER
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import RECEIVER
from harness.worker.extensions import get_extensions
from harness.worker.reporting.counters import Pipe
from harness.worker.sidecars.health import STARTUP, Pulse, SidecarHealth
from harness.worker.sidecars.process import run_sidecar, start_child
from harness.worker.sidecars.spawn import Launcher, may_need_worker_signals
from harness.worker.sidecars.threads import SidecarThreads

log = logging.getLogger("harness")

#: Seconds between a sidecar's SIGTERM and its SIGKILL when the worker stops.
GRACE = 5.0
#: The grace period while the worker keeps running. It outlasts the broker timeouts, so a relay can release its rows.
LONG_GRACE = 40.0
#: On macOS, the system frameworks that libpq uses can crash a forked process.
IS_FORK_SAFE = sys.platform != "darwin"
#: Seconds between a sleeping process's checks that its worker is alive. Only Linux signals the worker's death.
CHECK_EVERY = 2.0


class StandbySidecar:
    """A child process that calls `main` once it is woken. Create it while the worker has no threads.

    A later start is costly either way. A new interpreter imports the application again, and a fork inherits the locks
    and files of the tasks that are running.
    """

    def __init__(self, main: Callable[[], int]) -> None:
        self._pipe = Pipe()
        self._worker_pid = os.getpid()
        self.pid = start_child(partial(self._run_when_woken, main))

    def wake(self) -> None:
        """Have the process call `main`."""
        self._pipe.write(b"")
        self.close()

    def close(self) -> None:
        """Close the pipe in the calling process."""
        self._pipe.close()

    def _run_when_woken(self, main: Callable[[], int]) -> int:
        with selectors.DefaultSelector() as selector:
            selector.register(self._pipe.reader, selectors.EVENT_READ)
            while not selector.select(CHECK_EVERY):
                if os.getppid() != self._worker_pid:
                    return 0
        self.close()
        return main()


class Supervisor:
    """The sidecars of the worker with the node name `worker`. Its methods are thread-safe."""

    def __init__(self, harness: Runtime, worker: str, launcher: Launcher) -> None:
        self.harness = harness
        self.worker = worker
        #: None if sidecars must be forked: to inherit a test's fail points, or because a fresh process has failed.
        self._launcher: Launcher | None = None if failpoints.watcher else launcher
        self._running: dict[str, int] = {}
        self._standbys: dict[str, StandbySidecar] = {}
        sidecars = get_extensions(harness).sidecars
        self._health = {role: SidecarHealth(each.timeout) for role, each in sidecars.items() if each.run is not None}
        self._threads = SidecarThreads(harness, worker, self._health)
        self._pulses = Pipe()
        #: The roles in which the worker should make way for another, as of the last `run_only`.
        self.failing_roles: frozenset[str] = frozenset()
        #: The deadline of each process that has been sent SIGTERM.
        self._stopping: dict[int, float] = {}
        #: When the worker was last seen to have a receiver's lease.
        self._receiver_at = 0.0
        self._lock = threading.Lock()
        self._is_closed = False

    def run_only(self, roles: Collection[str], *, may_fork: bool = False) -> None:
        """Start the sidecars in `roles` that are not running, replace those that hang, and signal the others to stop.

        `may_fork` says that the worker has no threads yet. A fork is faster than a fresh process, and shares memory.
        """
        with self._lock:
            if self._is_closed:
                return
            self.harness.elected_roles = frozenset(roles)
            now = time.monotonic()
            if not may_fork:  # the pool is forked before any thread starts
                self._threads.run_only(roles, now)
            roles = [role for role in roles if self._needs_process(role)]
            by_pid = {pid: self._health[role] for role, pid in self._running.items()}
            for pid, succeeded in self._pulses.read():
                if pid in by_pid:
                    by_pid[pid].note_pass(now, succeeded=succeeded)
            if RECEIVER in roles:
                self._receiver_at = now
            for role in list(self._running):
                self._check(role, now, is_wanted=role in roles or self._awaits_successor(role, now))
            self._reap_stopping()
            self._reap_standbys()
            for role in roles:
                if role not in self._running and self._health[role].may_start(now):
                    self._running[role] = self._start(role, may_fork and IS_FORK_SAFE)
                    self._health[role].note_start(time.monotonic())
                    log.info("This worker is elected to run the %s: pid %d", role, self._running[role])
            failing = frozenset(role for role, health in self._health.items() if health.is_failing(now))
            for role in failing - self.failing_roles:
                log.warning("The %s of this worker is failing. Another worker will take it over if there is one.", role)
            self.failing_roles = failing

    def fork_standbys(self, roles: Collection[str]) -> None:
        """Fork a sleeping process for each of `roles` that is not running. Call while the worker has no threads."""
        with self._lock:
            for role in roles:
                if self._needs_process(role) and role not in self._running and not self._prefers_fresh_process(role):
                    self._standbys[role] = StandbySidecar(partial(self._run_sidecar, role))

    def reset_timeouts(self) -> None:
        """Restart the sidecars' timeouts, because PostgreSQL is unavailable."""
        with self._lock:
            for health in self._health.values():
                health.reset_timeout(time.monotonic())

    def close(self) -> None:
        """Stop every sidecar and wait for it."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            for role, standby in self._standbys.items():
                standby.close()
                self._running[role] = standby.pid
            for role in list(self._running):
                self._terminate(role)
            deadline = time.monotonic() + (0 if SILENT_SERVER.is_given_up else GRACE)
            self._stopping = dict.fromkeys(self._stopping, deadline)
            self._threads.stop()
            self._threads.join(deadline)
            while self._stopping:
                time.sleep(0.02)
                self._reap_stopping()
            self._pulses.close()

    def _needs_process(self, role: str) -> bool:
        return role in self._health and not self._threads.covers(role)

    def _prefers_fresh_process(self, role: str) -> bool:
        if self._launcher is None or may_need_worker_signals(self.harness, role):
            return False
        return not IS_FORK_SAFE or self._launcher.would_fork_share_connections(role)

    def _awaits_successor(self, role: str, now: float) -> bool:
        """A receiver that loses its lease over one source reads the others while its successor starts."""
        return role == RECEIVER and self._health[role].is_failing(now) and now - self._receiver_at < STARTUP

    def _check(self, role: str, now: float, *, is_wanted: bool) -> None:
        health = self._health[role]
        if not is_wanted:
            log.info("Another worker has taken over the %s.", role)
            health.note_stop(now)
            self._terminate(role)
        elif (code := _get_exit_code(self._running[role])) is not None:
            del self._running[role]
            log.warning("the %s has ended; starting another one", role)
            if code >= 0 and self._launcher is not None and not health.has_passed:
                self._launcher = None
                health.note_stop(now)
            else:
                health.note_crash(now)
        elif health.is_hung(now):
            log.warning("the %s does not respond; starting another one", role)
            health.note_crash(now)
            self._terminate(role)

    def _start(self, role: str, may_fork: bool) -> int:
        if standby := self._standbys.pop(role, None):
            standby.wake()
            return standby.pid
        if self._launcher is not None and not may_fork and not may_need_worker_signals(self.harness, role):
            try:
                return self._launcher.spawn(role, self._pulses)
            except (LookupError, OSError) as error:
                log.warning("Cannot start the %s in a fresh process, so the worker forks it: %s", role, error)
                self._launcher = None
        return start_child(partial(self._run_sidecar, role))

    def _run_sidecar(self, role: str) -> int:
        return run_sidecar(self.harness, role, self.worker, Pulse(self._pulses))

    def _terminate(self, role: str) -> None:
        pid = self._running.pop(role)
        if _get_exit_code(pid) is None:
            os.kill(pid, signal.SIGTERM)
            self._stopping[pid] = time.monotonic() + LONG_GRACE

    def _reap_standbys(self) -> None:
        for role, standby in list(self._standbys.items()):
            if _get_exit_code(standby.pid) is not None:
                log.warning("The standby process of the %s has ended. The worker will start another if elected.", role)
                self._standbys.pop(role).close()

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
