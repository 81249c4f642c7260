"""Run a worker's sidecar processes: relay, receiver and watch. They exit with the worker."""

import _thread
import ctypes
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from importlib import import_module

from kombu.utils.compat import detect_environment

from harness.core.tracers import untraced
from harness.db.timeouts.sockets import detach, open_connections
from harness.runtime import Runtime
from harness.worker.extensions import get_extensions
from harness.worker.sidecars.health import Pulse

log = logging.getLogger("harness")

#: The prctl(2) option that sets the signal a process receives when its parent dies.
PR_SET_PDEATHSIG = 1
#: The exit code of a sidecar whose work raised an exception.
CRASHED = 70


@untraced()
def run_sidecar(harness: Runtime, role: str, worker: str, pulse: Pulse) -> int:
    """Run a sidecar of the node `worker` until SIGTERM, and return its exit code."""
    try:
        run = get_extensions(harness).sidecars[role].run
        assert run is not None
        run(harness, worker, pulse)
    except BaseException:
        log.exception("%s: exited with an error; the worker will restart it", role)
        return CRASHED
    return 0


def stop_on_signals() -> threading.Event:
    """Return an event that SIGTERM and SIGINT set.

    Another thread sets it, because the handler may have interrupted the main thread while that holds the event's lock.
    """
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: _thread.start_new_thread(stop.set, ()))
    return stop


def start_child(main: Callable[[], int]) -> int:
    """Fork a sidecar that exits with the result of `main`, and return its process ID."""
    pid = os.fork()
    if pid:
        return pid
    code = CRASHED
    try:
        prepare_child()
        _abandon_greenlets()
        code = main()
    finally:
        sys.stderr.flush()
        os._exit(code)


def prepare_child() -> None:
    """Drop the worker's signal handlers in a new sidecar, and tie its life to the worker's."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    # Ctrl-C on a terminal reaches the whole group, but the worker decides when its children end.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _Worker.forked_by_main = True  # or by the poller's thread, which also outlives its sidecars
    end_with_worker(signal.SIGKILL)  # nothing would be left to end a sidecar that is stuck in a query


def _abandon_greenlets() -> None:
    """Switch to a new gevent or eventlet hub. Greenlets survive a fork, so the worker's tasks would also run here."""
    environment = detect_environment()
    if environment == "gevent":
        local = import_module("gevent._hub_local")
        local.set_loop(None)
        local.set_hub(local.get_hub_class()(default=False))
    elif environment == "eventlet":
        import_module("eventlet.hubs").use_hub()


class _Worker:
    """The worker that this process is, or was forked from."""

    pid: int | None = None
    #: The connections that it had before it forked anything. Its children may keep these.
    connections: frozenset[tuple[int, int]] = frozenset()
    #: Whether the worker's main thread forked this process.
    forked_by_main = True


def remember_worker() -> None:
    """Record the worker's process ID and open connections. Call before forking and before consuming."""
    _Worker.pid = os.getpid()
    _Worker.connections = frozenset(open_connections().values())


def remember_parent(pid: int, *, by_main_thread: bool = True) -> None:
    """Record the worker's process ID in a child that was not forked from it, and which thread has started the child."""
    _Worker.pid = pid
    _Worker.forked_by_main = by_main_thread


def forget_worker() -> None:
    """Stop treating this process as a worker, so that its later forks are left alone."""
    _Worker.pid = None


def is_worker() -> bool:
    """Return whether this is the worker's main process. The solo pool sends `worker_process_init` there too."""
    return _Worker.pid == os.getpid()


def end_with_worker(number: signal.Signals = signal.SIGTERM) -> None:
    """Arrange for this child to receive a signal when the worker dies, or exit if it already has.

    Does nothing in the worker itself (the solo pool). The signal needs Linux and a fork from the main thread, because
    the kernel treats the forking thread as the parent.
    """
    if _Worker.pid in (None, os.getpid()):
        return
    if sys.platform == "linux" and _Worker.forked_by_main:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)
    if os.getppid() != _Worker.pid:
        os._exit(0)


def _before_fork() -> None:
    _Worker.forked_by_main = threading.current_thread() is threading.main_thread()


def _close_inherited() -> None:
    """Close the connections that a child inherited from the running worker.

    An inherited broker connection would hide the worker's death from the broker and delay redelivery.
    """
    if _Worker.pid is not None and _Worker.pid == os.getppid():
        detach(descriptor for descriptor, what in open_connections().items() if what not in _Worker.connections)


os.register_at_fork(before=_before_fork, after_in_child=_close_inherited)
