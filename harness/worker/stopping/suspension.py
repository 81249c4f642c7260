"""Have a pool process hold its task still, and end the task's statements and child processes.

This is the main process's side, and `listener` is the other. It never blocks: whatever has to wait
is a generator of `Delays`, which the worker's timer or a thread resumes.
"""

import pickle
import select
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from harness.worker.spawning.inheritance import Descriptor
from harness.worker.stopping.listener import MAX_MESSAGE, Listener, StopStep
from harness.worker.stopping.reports import StopReport, log_surviving_statement, save_report

#: Yields the seconds to wait before it is resumed.
type Delays = Generator[float]

_POLL = 0.005
#: Seconds for which to read a process's replies. The pipe of a dead one is always readable.
_MAX_READ_TIME = 0.05


def run_in_timer(timer: Any, delays: Delays) -> None:
    """Run `delays` up to its first wait, and the rest in the worker's timer."""
    if (delay := next(delays, None)) is not None:
        timer.call_after(delay, run_in_timer, (timer, delays))


def run_in_thread(delays: Delays) -> None:
    """Run `delays` up to its first wait, and the rest in a new thread."""

    def finish() -> None:
        for delay in delays:
            time.sleep(delay)

    if next(delays, None) is not None:
        threading.Thread(target=finish, name="harness-stop", daemon=True).start()


class Suspension:
    """The main process's connection to a pool process, whose task runs no Python code until this is closed."""

    def __init__(self, pid: int, line: socket.socket) -> None:
        self.pid = pid
        self._line = line
        self.report = StopReport()
        self.is_answered = False

    def ask(self, step: StopStep, timeout: float) -> Delays:
        """Wait up to `timeout` seconds for the process to perform a step. It cannot while C code holds the GIL."""
        deadline = time.monotonic() + timeout
        with suppress(OSError):  # the process has exited
            self._line.send(step.value)
            while not self._receive(step) and time.monotonic() < deadline:
                yield _POLL

    def end_statements(self, timeout: float) -> Delays:
        """Wait up to `timeout` seconds for the task's statements to end, and save the report for its dead letter."""
        yield from self.ask(StopStep.end_statements, timeout)
        save_report(self.pid, self.report)
        if self.report.has_survivor:
            log_surviving_statement(f"pool process {self.pid}")

    def _receive(self, step: StopStep) -> bool:
        """Read the reports that have arrived, and return whether `step` is finished."""
        with suppress(BlockingIOError):
            while data := self._line.recv(MAX_MESSAGE):
                finished, self.report = pickle.loads(data)
                self.is_answered = True
                if finished is step:
                    return True
        return False


class Suspender:
    """The sockets on which the pool processes wait to be suspended. Each has its own, so that none delays another."""

    def __init__(self) -> None:
        self._senders: dict[int, socket.socket] = {}
        #: While a process is being forked, its end of the socket.
        self._requests: socket.socket | None = None
        self._suspensions: dict[int, Suspension] = {}

    def close(self) -> None:
        while self._senders:
            self._senders.popitem()[1].close()

    def connect(self, fork: Callable[[], Any], others: list[Any]) -> Any:
        """Return the pool process that `fork` starts. `others` are the pool's remaining processes."""
        for pid in self._senders.keys() - {process.pid for process in others}:
            self._senders.pop(pid).close()
        sender, self._requests = socket.socketpair(type=socket.SOCK_DGRAM)
        sender.setblocking(False)
        with self._requests:
            process = fork()
        self._senders[process.pid] = sender
        return process

    def get_new_end(self) -> Descriptor:
        """Return the socket of the process that is being spawned."""
        assert self._requests is not None
        return Descriptor(self._requests.fileno())

    def start_listener(self, **_: Any) -> None:
        """Make this pool process answer `suspend`. Receives `worker_process_init`."""
        self.close()
        if self._requests is not None:
            Listener(self._requests).start()

    def is_suspended(self, pid: int) -> bool:
        return pid in self._suspensions

    @contextmanager
    def suspend(self, result: Any) -> Iterator[Suspension]:
        """Suspend the process that has accepted the task of the pool's `result`, if it is still running that."""
        pid = result._worker_pid
        line, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        line.setblocking(False)
        with theirs, suppress(KeyError, OSError):  # the process has exited
            socket.send_fds(self._senders[pid], [b"%d" % result._job], [theirs.fileno()])
        self._suspensions[pid] = suspension = Suspension(pid, line)
        try:
            yield suspension
        finally:
            self._suspensions.pop(pid, None)
            with line, suppress(OSError):
                line.send(StopStep.resume.value)


def find_result(pool: Any, pid: int) -> Any:
    """Return billiard's record of the task or bundle that a pool process is running, or None."""
    return next((each for each in pool._cache.copy().values() if pid in each.worker_pids() and not each.ready()), None)


def handle_replies(pool: Any, result: Any) -> None:
    """Do the event loop's work for a task that may have finished. A pool without an event loop has a thread for it."""
    poll = select.poll()
    for pipe, process in getattr(pool, "_fileno_to_outq", {}).items():
        if process.pid == result._worker_pid:
            poll.register(pipe, select.POLLIN)
    deadline = time.monotonic() + _MAX_READ_TIME
    while not result.ready() and time.monotonic() < deadline and (ready := poll.poll(0)):
        pool.handle_result_event(ready[0][0])
