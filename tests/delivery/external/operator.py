"""What a person does to the letters of the tests' worker."""

from tests.rigs.forked import celery
from tests.rigs.workers import ROOT, Worker


def operate(worker: Worker, *command: str) -> None:
    """A person's command."""
    ended = celery(["-A", worker.app, "harness", "dead-letters", *command], worker.environment, ROOT)
    assert ended.returncode == 0, ended.stdout + ended.stderr
