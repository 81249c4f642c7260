"""Hold the task of a pool process still, and have that process end the task's statements and child processes.

Only the process itself can cancel its statements, and its main thread may be waiting inside a driver. Each pool process
therefore has a thread, which sleeps until the main process has a request. Nothing is recorded about connections before.
"""

import gc
import logging
import os
import select
import signal
import socket
import struct
import threading
import time
from _thread import LockType, interrupt_main
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any

from celery import signals

from harness.db import cancel
from harness.db.native_threads import start_native_thread
from harness.worker.descendants import Descendants
from harness.worker.stacks import ASK

log = logging.getLogger("harness")

#: Seconds to wait for the thread's first reply. It cannot run while C code holds the GIL.
ANSWER_TIMEOUT = 2.0
#: Seconds to wait for each of its steps.
STEP_TIMEOUT = cancel.TIMEOUT + 2.0
#: Seconds after which a task continues even if its thread is stuck.
_LONGEST_SUSPENSION = 60.0
#: The steps, and their replies.
_END_STATEMENTS = b"s"
_END_CHILDREN = b"c"
_DONE = b"y"
_FAILED = b"n"
#: A step, and the seconds for which it may wait for PostgreSQL.
_STEP = struct.Struct("!cd")


class Suspension:
    """The main process's connection to one pool process. If that has not answered, the methods do nothing."""

    def __init__(self, pid: int, line: socket.socket) -> None:
        self.pid = pid
        self._line = line
        self.is_answered = self._wait(ANSWER_TIMEOUT)
        self._has_cancelled = False

    def end_statements(self, timeout: float = cancel.TIMEOUT) -> bool:
        """Return False if a statement has outlasted its cancellation by `timeout` seconds."""
        if not self.is_answered or self._has_cancelled:
            return True
        self._has_cancelled = True
        if not (has_ended := self._ask(_END_STATEMENTS, timeout)):
            log_surviving_statement(f"pool process {self.pid}")
        return has_ended

    def end_children(self) -> None:
        if self.is_answered:
            self._ask(_END_CHILDREN)

    def _ask(self, step: bytes, timeout: float = 0.0) -> bool:
        with suppress(OSError):
            self._line.sendall(_STEP.pack(step, timeout))
        return self._wait(STEP_TIMEOUT)

    def _wait(self, seconds: float) -> bool:
        self._line.settimeout(seconds)
        with suppress(OSError):
            return self._line.recv(1) == _DONE
        return False


class Suspender:
    """The socket on which every pool process waits for a request with its ID. Create it before the pool forks."""

    def __init__(self) -> None:
        self._sender, self._requests = socket.socketpair(type=socket.SOCK_DGRAM)
        self._requests.setblocking(False)
        self._lock = threading.RLock()  # a pool without an event loop enforces time limits in a thread
        self._current: Suspension | None = None

    def close(self) -> None:
        self._sender.close()
        self._requests.close()

    def start_listener(self, **_: Any) -> None:
        """Make this pool process answer `suspend`."""
        _Listener(self._requests).start()

    @contextmanager
    def suspend(self, pid: int) -> Iterator[Suspension]:
        """Keep a pool process's main thread from running Python code, except for signal handlers, during the block."""
        with self._lock, ExitStack() as stack:
            if self._current is None or self._current.pid != pid:
                stack.callback(setattr, self, "_current", self._current)
                line, theirs = socket.socketpair()
                stack.enter_context(line)
                stack.callback(_hang_up, line)
                with theirs:
                    socket.send_fds(self._sender, [b"%d" % pid], [theirs.fileno()])
                self._current = Suspension(pid, line)
                with suppress(BlockingIOError):
                    self._requests.recv(1)  # withdraw the request if it is still there
            yield self._current


def log_surviving_statement(owner: str) -> None:
    log.error(
        "A statement of %s did not end when it was cancelled, and may still commit. "
        "Look for it in pg_stat_activity before you replay the task.",
        owner,
    )


def _hang_up(line: socket.socket) -> None:
    with suppress(OSError):
        line.shutdown(socket.SHUT_RDWR)  # a process that was forked meanwhile has a copy


class _Listener:
    """The pool process's side."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._descendants = Descendants()
        #: The lock for which the main thread has to wait.
        self._gate: LockType | None = None
        self._is_ending = False
        self._write_stack: Any = signal.getsignal(ASK)

    def start(self) -> None:
        signal.signal(ASK, self._on_signal)
        signal.siginterrupt(ASK, False)
        signals.task_prerun.connect(self._descendants.note_start, weak=False)
        signals.worker_process_shutdown.connect(self._on_exit)
        start_native_thread(self._run)

    def _on_exit(self, **_: Any) -> None:
        if self._is_ending:  # a stopped task's other threads have kept running
            cancel.end_statements(gc.get_objects)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if (gate := self._gate) is None:
            self._write_stack(number, frame)
        elif gate.acquire(timeout=_LONGEST_SUSPENSION):
            gate.release()

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they must interrupt the task
        poll = select.poll()
        poll.register(self._requests, select.POLLIN)
        address = b"%d" % os.getpid()
        with suppress(OSError):  # a task has closed the socket
            while poll.poll():
                with suppress(BlockingIOError, ConnectionError, TimeoutError):  # the request was withdrawn
                    if self._requests.recv(32, socket.MSG_PEEK) == address:
                        self._accept(address)
                time.sleep(0.01)  # another process's request stays readable

    def _accept(self, address: bytes) -> None:
        addressee, [descriptor], *_ = socket.recv_fds(self._requests, 32, 1)
        with socket.socket(fileno=descriptor) as line:
            if addressee == address:
                self._serve(line)

    def _serve(self, line: socket.socket) -> None:
        self._gate = gate = threading.Lock()
        gate.acquire()
        try:
            interrupt_main(ASK)
            line.settimeout(_LONGEST_SUSPENSION)
            line.sendall(_DONE)
            while request := line.recv(_STEP.size):
                step, timeout = _STEP.unpack(request)
                self._is_ending = True
                gc.unfreeze()  # frozen objects are not listed
                if step == _END_STATEMENTS:
                    line.sendall(_DONE if cancel.end_statements(gc.get_objects, timeout) else _FAILED)
                else:
                    self._descendants.end()
                    line.sendall(_DONE)
        finally:
            self._gate = None
            gate.release()
