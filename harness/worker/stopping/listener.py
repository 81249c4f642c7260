"""The thread with which a pool process answers `harness.worker.stopping.suspension`.

Only the process itself can cancel its statements, and its main thread may be waiting inside a driver.
"""

import pickle
import select
import signal
import socket
import sys
import threading
import time
from _thread import LockType, interrupt_main
from contextlib import suppress
from enum import Enum
from types import FrameType
from typing import Any

from celery import Task, signals

from harness.db.dbapi.executing import find_executing, list_frames
from harness.db.native_threads import start_native_thread
from harness.db.timeouts import cancel
from harness.transaction.transaction import MAIN_THREAD
from harness.worker.reporting.stacks import ASK
from harness.worker.stopping.descendants import Descendants
from harness.worker.stopping.reports import Statements, StopReport, has_succeeded

#: Bytes.
MAX_MESSAGE = 1024
#: Seconds after which a task continues even if the main process has not said so.
_LONGEST_SUSPENSION = 15.0
#: Seconds for the main thread to stop, or to enter a call that it was about to make.
_SETTLE = 0.002


class StopStep(Enum):
    """A request of the main process. Each but the last is answered with itself and a `StopReport`."""

    hold = b"h"
    end_statements = b"s"
    end_children = b"c"
    resume = b"r"


class Listener:
    """Holds the main thread still, so that the task can neither react to its cancelled statement nor begin another."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._descendants = Descendants()
        self._main = threading.get_ident()
        #: The threads that the current task has not started.
        self._earlier_threads: list[threading.Thread] = []
        #: The lock for which the main thread has to wait.
        self._gate: LockType | None = None
        self._write_stack: Any = signal.getsignal(ASK)

    def start(self) -> None:
        signal.signal(ASK, self._on_signal)
        signal.siginterrupt(ASK, False)
        signals.task_prerun.connect(self._note_start, weak=False)
        start_native_thread(self._run)

    def _note_start(self, task: Task, **_: Any) -> None:
        if not task.request.is_eager:  # otherwise it runs within another task
            self._earlier_threads = threading.enumerate()
            self._descendants.note_start()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if (gate := self._gate) is None:
            self._write_stack(number, frame)
        elif gate.acquire(timeout=_LONGEST_SUSPENSION):
            gate.release()

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they must interrupt the task
        self._requests.settimeout(None)
        with suppress(OSError, ValueError):  # a task has closed the socket
            while True:
                job, [descriptor], *_ = socket.recv_fds(self._requests, MAX_MESSAGE, 1)
                # The main process stops the task without an answer, whatever goes wrong here.
                with socket.socket(fileno=descriptor) as line, suppress(Exception):
                    self._serve(line, int(job))

    def _serve(self, line: socket.socket, job: int) -> None:
        self._gate = gate = threading.Lock()
        gate.acquire()
        try:
            interrupt_main(ASK)
            time.sleep(_SETTLE)
            line.settimeout(_LONGEST_SUSPENSION)
            frames = list_frames(sys._current_frames()[self._main])
            if any(frame.f_code.co_name == "workloop" and frame.f_locals.get("job") != job for frame in frames):
                return  # it has moved on to another task
            transaction = running.get_identity() if (running := MAIN_THREAD.transaction) else None
            has_sent = running is not None and running.changes.has_sent
            report = StopReport(Statements.unknown, has_succeeded(frames), transaction, has_sent)
            while (step := StopStep(line.recv(1))) is not StopStep.resume:
                if step is StopStep.end_statements:
                    report = report._replace(statements=self._end_statements(line, report))
                elif step is StopStep.end_children:
                    self._descendants.end()
                line.send(pickle.dumps((step, report)))
        finally:
            self._gate = None
            gate.release()

    def _end_statements(self, line: socket.socket, report: StopReport) -> Statements:
        """Cancel the task's statements until they have ended, or the main process has stopped waiting."""
        poll = select.poll()
        poll.register(line, select.POLLIN)
        deadline = time.monotonic() + _LONGEST_SUSPENSION
        others = [connection for found in self._find(own=False) for connection in found]

        def find() -> list[Any]:
            return [connection for found in self._find(own=True) for connection in found if connection not in others]

        # A thread in which none is found may be waiting in a driver, for a connection that no variable holds.
        is_each_found = all(self._find(own=True))
        if find():
            line.send(pickle.dumps((None, report._replace(statements=Statements.running))))
            if not cancel.end_statements(find, lambda: not poll.poll(0) and time.monotonic() < deadline):
                return Statements.running
        return Statements.ended if is_each_found and not others else Statements.unknown

    def _find(self, *, own: bool) -> list[list[Any]]:
        """Return the busy connections that were found for each of the task's threads, or else of the other threads."""
        others = {thread.ident for thread in self._earlier_threads if thread.is_alive()} - {self._main}
        threads = {thread.ident for thread in threading.enumerate()} - others if own else others
        tops = [top for ident, top in sys._current_frames().items() if ident in threads]
        return [find_executing(top) for top in tops]
