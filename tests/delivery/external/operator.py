"""Operator commands for the test worker's dead letters."""

from tests.rigs.forked import celery
from tests.rigs.workers import ROOT, Worker


def operate(worker: Worker, *command: str) -> None:
    """Run a `dead-letters` command."""
    ended = celery(["-A", worker.app, "harness", "dead-letters", *command], worker.environment, ROOT)
    assert ended.returncode == 0, ended.stdout + ended.stderr
