"""Programs with all that they start, which can't outlive this process: started, watched, ended. And free ports."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from harness.deprecated.process import spawn as spawn

_LAUNCHER = Path(__file__).with_name("launcher.py")
T = TypeVar("T")


class ServiceError(RuntimeError):
    """A server, or another program, could not be had or did not start; the message says what to do."""


class ProcessTree(subprocess.Popen[bytes]):
    """A program and all that it starts, in a session of their own. It gets ``death_signal`` when this process dies.

    ``command``: an absolute path, and arguments. ``log``: the file that its output is added to; None: to ``stdout``, a
    pipe. ``user``: uid and gid. Only from the main thread: the kernel takes the *thread* that forked for the parent.
    """

    def __init__(
        self,
        command: list[str],
        *,
        folder: Path,
        log: Path | None,
        death_signal: signal.Signals = signal.SIGTERM,
        env: Mapping[str, str] | None = None,
        user: tuple[int, int] | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError("start services from the main thread: they die with the thread that started them")
        self.log = log
        self._killed = False
        launcher = [sys.executable, "-I", "-S", str(_LAUNCHER), str(os.getpid()), str(int(death_signal))]
        launcher += [str(number) for number in user or ("-", "-")]
        output = subprocess.PIPE if log is None else os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            super().__init__(
                [*launcher, str(folder), "--", *command],
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=env,
            )
        finally:
            if log is not None:
                os.close(output)

    def wait_until(
        self, condition: Callable[[], T], seconds: float, what: str, may_end: Callable[[], object] = bool
    ) -> T:
        """Wait until ``condition()`` is true and return it; ``what`` says in words what is waited for.

        ServiceError with the end of the log after so many seconds, or at once when the program has ended, unless
        ``may_end()``.
        """
        __tracebackhide__ = True
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            if self.poll() is not None and not may_end():
                status = self.returncode
                raise ServiceError(f"the process has ended, with status {status}, before {what}{end_of(self.log)}")
            if time.monotonic() > deadline:
                raise ServiceError(f"not within {seconds:g} s: {what}{end_of(self.log)}")
            time.sleep(0.03)
        return value

    def ask_to_end(
        self, patience: float, by: signal.Signals = signal.SIGTERM, hurry: Callable[[], object] = bool
    ) -> bool:
        """Send a signal to the program alone. Has it ended after so many seconds, or when ``hurry()`` says so?"""
        if self.poll() is None:
            self.send_signal(by)
        deadline = time.monotonic() + patience
        while self.poll() is None and time.monotonic() < deadline and not hurry():
            time.sleep(0.03)
        return self.returncode is not None

    def end(self, patience: float = 15.0) -> None:
        """SIGTERM to the program; after so many seconds at most, SIGKILL to all that is left."""
        self.ask_to_end(patience)
        self.kill_all()

    def kill_all(self) -> None:
        """SIGKILL to the program and all that it has started, at once, as by a power cut."""
        if not self._killed:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.wait()
            self._killed = True  # the group's number may be another one's from now on


def end_of(log: Path | None, lines: int = 30) -> str:
    """The last lines of a log, to follow a message; empty where there is no log."""
    if log is None or not log.exists():
        return ""
    return "\n".join([f".\nThe log ends with ({log}):", *log.read_text(errors="replace").splitlines()[-lines:]])


def free_port() -> int:
    """A TCP port of 127.0.0.1 that nobody listens on.

    Below the range that the kernel gives to outgoing connections: clients that reconnect in a loop while the
    server is down would otherwise be given its very port, connect to themselves and keep it.
    """
    for _ in range(200):
        port = random.randrange(15000, 32000)
        if port_is_free(port):
            return port
    raise ServiceError("no free TCP port on 127.0.0.1 in 15000-31999")


def port_is_free(port: int) -> bool:
    """Whether a server could listen on the port of 127.0.0.1 now."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
