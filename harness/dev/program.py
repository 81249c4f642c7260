"""Run one of a dev run's Python programs, and print its output under its name."""

import contextlib
import re
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from harness.core.task_names import ALERT, PRUNE, REPLAY, SEAL
from harness.dev.process import ProcessTree
from harness.jobs.options.option import logged_warnings

#: Maximum number of output lines buffered per program during startup.
MAX_BUFFERED_LINES = 1000
_ERROR_LINE = re.compile(r"\b(ERROR|CRITICAL)\b")
_MAINTENANCE = f"({'|'.join(map(re.escape, (ALERT, PRUNE, REPLAY, SEAL)))})"
#: Lines that every start prints, and those of a maintenance task that had nothing to do.
_ROUTINE_LINE = re.compile(
    "|".join(
        (
            r"mingle: (searching for neighbors|all alone)$",
            r"This worker is elected to run the \w+: pid \d+$",
            r"beat: Starting\.\.\.$",
            r"^console of service .*; stop with Ctrl-C or SIGTERM$",
            rf"Scheduler: Sending due task {_MAINTENANCE} \(",
            rf"Task {_MAINTENANCE}\[[\w-]+\] (received|succeeded in \S+: \{{[^1-9}}]*\}})",
        )
    )
)
_printing = threading.Lock()


def echo(name: str, text: str) -> None:
    """Print a line prefixed with a component's name. Ignores errors, so that shutdown survives a closed terminal."""
    with _printing, contextlib.suppress(OSError, ValueError):
        print(f"{name:>8} | {text}", flush=True)


class Program(ProcessTree):
    """A Python module run as a child process: `Program("beat", ["celery", "-A", "app", "beat"], env)`.

    Output is buffered until `show()` or the first error. `ready` is set when the program exits or a line matches the
    pattern `mark`, whose first group is stored in `captured`.
    """

    def __init__(self, name: str, module: list[str], env: dict[str, str], mark: str = "") -> None:
        self.name = name
        self.ready = threading.Event()
        self.captured = ""
        self._mark = re.compile(mark) if mark else None
        self._buffer: list[str] | None = []
        self._buffer_lock = threading.Lock()
        # Use SIGKILL: the broker dies with this process, and a worker would wait for it forever.
        super().__init__(
            [sys.executable, "-m", *module],
            folder=Path.cwd(),
            log=None,
            death_signal=signal.SIGKILL,
            env=env | {"PYTHONUNBUFFERED": "1"},
        )
        self._reader = threading.Thread(target=self._read, name=f"output of {name}", daemon=True)
        self._reader.start()

    def show(self) -> None:
        """Print the buffered output and stop buffering."""
        with self._buffer_lock:
            self._flush()

    def _flush(self) -> None:
        held, self._buffer = self._buffer or [], None
        for text in held:
            echo(self.name, text)

    def stop(self, hurry: Callable[[], bool]) -> None:
        """Send SIGTERM, then SIGKILL after 30 seconds or once `hurry()` returns true."""
        self.show()
        if not self.signal_and_wait(30.0, hurry=hurry):
            why = "received a second signal" if hurry() else "still running after 30 s"
            echo("dev", f"killing {self.name}: {why}")
        self.close()

    def close(self) -> None:
        """Kill whatever remains of the program, and read the rest of its output."""
        self.kill_all()
        self._reader.join(2)
        if self.stdout is not None and not self._reader.is_alive():
            self.stdout.close()

    def _read(self) -> None:
        assert self.stdout is not None
        for line in self.stdout:
            self._take(line.decode(errors="replace").rstrip())
        self.ready.set()

    def _take(self, text: str) -> None:
        # The supervisor prints the link itself, unless it has given up waiting for it.
        is_repeated = text.startswith("sign in once with ") and self._buffer is not None
        # The supervisor has imported the app too, and has logged the warnings that a worker's checks repeat.
        is_logged = any(warning in text for warning in logged_warnings)
        if not (is_repeated or is_logged or _ROUTINE_LINE.search(text)):
            self._write(text)
        if self._mark and not self.ready.is_set() and (found := self._mark.search(text)):
            self.captured = found[1] if found.groups() else ""
            self.ready.set()

    def _write(self, text: str) -> None:
        with self._buffer_lock:
            if self._buffer is None:
                echo(self.name, text)
            else:
                self._buffer.append(text)
                if len(self._buffer) > MAX_BUFFERED_LINES or _ERROR_LINE.search(text):
                    self._flush()
