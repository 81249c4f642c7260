"""Follow the tutorial on `harness dev`, in an environment that has only what it installs, and compare the output."""

import re
import time

import pytest

from tests.project.docs.pages import DOCS, blocks, normalize
from tests.rigs.workers import until

TIMEOUT = 180.0


def run(terminal, log, line):
    output = terminal.run(line)
    if order := re.match(r"python desk.py order (\S+)", line):
        # Dead letter IDs follow the order of the outcomes, so let each job end before the next is sent.
        outcome = re.compile(rf"(completed|dead) job_id={order[1]}\b")
        until(lambda: outcome.search(log.read_text()), TIMEOUT, f"the outcome of {order[1]}")
    return output


def follow(terminal, log, block, expected):
    """Run a block, repeating its last command until the worker has produced the expected output."""
    *first, last = block.lines
    before = "".join(run(terminal, log, line) for line in first)
    out = before + run(terminal, log, last)
    deadline = time.monotonic() + TIMEOUT
    while expected is not None and normalize(out) != normalize(expected) and time.monotonic() < deadline:
        assert re.search(r"(points|list)$", last), f"{out}\nis not\n{expected}"
        out = before + run(terminal, log, last)
    if expected is not None:
        assert normalize(out) == normalize(expected)
    return out


@pytest.mark.process
def test_tutorial_works_step_by_step(terminal):
    todo = blocks(DOCS / "tutorial.md")
    terminal.run(todo[0].lines[-1])
    for block in todo:
        if block.title:
            (terminal.project / block.title).write_text(block.text)
    [start] = [number for number, block in enumerate(todo) if block.mark == "in the background"]
    # Flower's fixed port may be in use.
    with terminal.start(f"{todo[start].lines[0]} --no-flower --no-console") as log:
        rest = todo[start + 1 :]
        for block, after in zip(rest, [*rest[1:], None], strict=True):
            if block.language == "sh" and block.runs:
                out = follow(terminal, log, block, after.text if after and after.language == "text" else None)
        assert "1 passed" in out
        assert "completed job_id=order-1" in log.read_text()
        assert "duplicate job_id=order-1" in log.read_text()
