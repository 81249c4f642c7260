"""Run `celery` or a Python script in a process forked from a preloaded fork server.

This saves a CPU-second of imports for each of the suite's hundreds of workers. The process has its own environment and
session, as it would after exec. Use a new interpreter when startup itself is under test.
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.rigs import spares

_fork_server = multiprocessing.get_context("forkserver")
_fork_server.set_forkserver_preload(["tests.rigs.preloaded", __name__])


class Forked:
    """A forked process that implements the part of `subprocess.Popen` that the tests use.

    `arguments` go to `celery`, or to `python` if the first is -m or ends in .py. `errors` is a separate file for
    stderr. `programs` is the number of its own Python subprocesses to fork as well (see `spares`).
    """

    def __init__(
        self,
        arguments: list[str],
        folder: Path,
        environment: Mapping[str, str],
        log: Path,
        errors: Path | None = None,
        programs: int = 0,
    ) -> None:
        # A daemon neither outlives pytest nor blocks its exit.
        self._process = _fork_server.Process(
            target=_run,
            args=(arguments, folder, dict(environment), log, errors or log, programs),
            name="MainProcess",
            daemon=True,
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.log = log
        self._is_killed = False
        while self.poll() is None and not _leads_its_session(self.pid):
            time.sleep(0.002)

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def poll(self) -> int | None:
        """Return the exit code (negative for a signal), or None if the process is running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("celery", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def kill_all(self) -> None:
        """Send SIGKILL to the process and its descendants, as `ProcessTree` does."""
        if not self._is_killed:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.wait()
            self._is_killed = True  # the group ID may now be reused


def celery(
    arguments: list[str], environment: Mapping[str, str], folder: Path, timeout: float = 120.0, programs: int = 0
) -> subprocess.CompletedProcess[str]:
    """Run a command and return its exit code and output. Raise TimeoutExpired after `timeout` seconds."""
    with tempfile.TemporaryDirectory() as name:
        output, errors = Path(name, "output"), Path(name, "errors")
        process = Forked(arguments, folder, environment, output, errors, programs)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
        return subprocess.CompletedProcess(arguments, code, output.read_text(), errors.read_text())


def _leads_its_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == pid
    except ProcessLookupError:
        return False


def _run(
    arguments: list[str], folder: Path, environment: dict[str, str], log: Path, errors: Path, programs: int
) -> None:
    for number, file in ((1, log), (2, errors)):
        opened = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        os.dup2(opened, number)
        os.close(opened)
    os.setsid()
    gc.freeze()  # cuts a worker's startup time by a quarter
    gc.set_threshold(20_000, 20, 20)  # test workers live for only seconds
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    if action := environment.get("PYTHONWARNINGS"):
        warnings.simplefilter(action)  # Python reads the variable only at startup
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    if programs:
        spares.keep(programs)
    try:
        if arguments[0].endswith(".py"):
            sys.argv, sys.path[:0] = arguments, [str(folder)]
            runpy.run_path(arguments[0], run_name="__main__")
        elif arguments[0] == "-m":
            sys.argv, sys.path[:0] = arguments[1:], [str(folder)]
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        else:
            from celery.__main__ import main

            sys.argv = ["celery", *arguments]
            main()
    finally:
        atexit._run_exitfuncs()
