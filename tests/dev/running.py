"""Run `harness dev`, send it jobs and wait for its processes to end."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.rigs.forked import Forked, celery
from tests.rigs.workers import ROOT

GONE = {"HARNESS_DATABASE_URL": "postgresql"} | dict.fromkeys(
    ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL", "CELERY_RESULT_BACKEND"), "redis"
)


class Dev:
    """A running `harness dev` and its output."""

    def __init__(self, process: Forked, output: Path, data: Path) -> None:
        self.process = process
        self.data = data
        self._output = output
        self.children: set[psutil.Process] = set()

    @property
    def output(self) -> str:
        return self._output.read_text(errors="replace")

    def wait_for(self, pattern: str, seconds: float = 180) -> re.Match[str]:
        deadline = time.monotonic() + seconds
        while (found := re.search(pattern, self.output, re.M)) is None:
            assert self.process.poll() is None, f"ended with status {self.process.returncode}:\n{self.output}"
            assert time.monotonic() < deadline, f"no {pattern!r} after {seconds} s in:\n{self.output}"
            time.sleep(0.05)
        self.children |= set(psutil.Process(self.process.pid).children(recursive=True))
        return found

    def child(self, matches: Callable[[list[str]], bool]) -> psutil.Process:
        """The direct child whose command line matches."""
        (found,) = [p for p in psutil.Process(self.process.pid).children() if matches(p.cmdline())]
        return found

    def environment(self) -> dict[str, str]:
        """Parse the env file written for other shells."""
        command = ["sh", "-c", '. "$0" && env', str(self.data / "env")]
        lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
        return dict(line.split("=", 1) for line in lines if line.split("=")[0] in GONE)

    def left_over(self) -> list[psutil.Process]:
        return [child for child in self.children if not gone(child.pid)]


@contextmanager
def running(
    tmp_path: Path, *options: str, flower: bool = False, configured: bool = False, programs: int = 0, **env: str
) -> Iterator[Dev]:
    """Run `harness dev`. The first `programs` children are forked instead of starting new interpreters."""
    output, data = tmp_path / "output", tmp_path / "data"
    command = ["tests/dev/run.py", str(data), *options, *["flower"] * flower, *["configured"] * configured]
    clean = {name: value for name, value in os.environ.items() if name not in GONE}
    output.touch()
    process = Forked(command, ROOT, clean | env, output, programs=programs)
    try:
        yield Dev(process, output, data)
    finally:
        process.kill()
        process.wait()


def send(environment: dict[str, str], value: str) -> None:
    """Send `devapp.book` with `celery call`."""
    command = ["-A", "tests.dev.devapp", "call", "devapp.book", "--kwargs", json.dumps({"value": value})]
    sent = celery(command, os.environ | environment, ROOT)
    assert sent.returncode == 0, sent.stderr


def gone(pid: int) -> bool:
    """Wait for a process that is not our child to end."""
    try:
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            process.wait(20)
    except psutil.NoSuchProcess, psutil.TimeoutExpired:
        return not psutil.pid_exists(pid)
    return True
