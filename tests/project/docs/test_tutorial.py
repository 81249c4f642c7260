"""Follow the tutorial on `harness dev` and compare the output."""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.project.docs.pages import DOCS, Block, blocks, normalize
from tests.rigs import forked
from tests.rigs.workers import until

TIMEOUT = 180.0


class Reader:
    """A reader who follows the tutorial in two terminals."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.log = folder, folder / "first-terminal.log"
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        unset = ("DATABASE_URL", "HARNESS_DATABASE_URL", "CELERY_BROKER_URL", "HARNESS_DEV_FOLDER")
        self.env = {k: v for k, v in os.environ.items() if k not in unset} | {"PATH": path, "COLUMNS": "80"}

    def run(self, line: str) -> str:
        """Run `python`, `celery` or `.` (which sources the env file of `harness dev`) in the second terminal."""
        program, *words = shlex.split(line)
        if program == ".":
            script = ["sh", "-c", f"{line} && env -0"]
            read = subprocess.run(script, cwd=self.folder, env=self.env, capture_output=True, text=True, check=True)
            self.env = dict(entry.split("=", 1) for entry in read.stdout.split("\0") if entry)
            return ""
        assert program in ("python", "celery")
        done = forked.celery(words, self.env, self.folder, timeout=180)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        if words[:2] == ["desk.py", "order"]:
            # Dead letter IDs follow the order of the outcomes, so let each job end before the next is sent.
            outcome = re.compile(rf"(completed|dead) job_id={words[2]}\b")
            until(lambda: outcome.search(self.log.read_text()), TIMEOUT, f"the outcome of {words[2]}")
        return done.stdout

    def follow(self, block: Block, expected: str | None) -> None:
        """Run a block, repeating its last command until the worker has produced the expected output."""
        *first, last = block.lines
        before = "".join(self.run(line) for line in first)
        out = before + self.run(last)
        deadline = time.monotonic() + TIMEOUT
        while expected is not None and normalize(out) != normalize(expected) and time.monotonic() < deadline:
            assert re.search(r"(points|list)$", last), f"{out}\nis not\n{expected}"
            out = before + self.run(last)
        if expected is not None:
            assert normalize(out) == normalize(expected)

    @contextmanager
    def background(self, line: str) -> Iterator[None]:
        log = self.log
        log.touch()
        program, *words = line.split()
        assert program == "celery"
        # Skip Flower, whose fixed port may be in use.
        process = forked.Forked([*words, "--no-flower", "--no-console"], self.folder, self.env, log, programs=3)
        try:
            deadline = time.monotonic() + TIMEOUT
            while "ready." not in log.read_text():
                assert process.poll() is None, log.read_text()
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield
            assert process.poll() is None, log.read_text()
            text = log.read_text()
            assert "completed job_id=order-1" in text
            assert "duplicate job_id=order-1" in text
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@pytest.mark.process
def test_tutorial_works_step_by_step(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    todo = blocks(DOCS / "tutorial.md")
    [start] = [number for number, block in enumerate(todo) if block.mark == "in the background"]
    for block in todo[:start]:
        if block.title:
            (tmp_path / block.title).write_text(block.text)
    with reader.background(todo[start].lines[0]):
        rest = todo[start + 1 :]
        for block, after in zip(rest, [*rest[1:], None], strict=True):
            if block.language == "sh" and block.runs:
                reader.follow(block, after.text if after is not None and after.language == "text" else None)
