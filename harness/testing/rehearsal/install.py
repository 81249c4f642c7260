"""Prepare a test's worker for rehearsals."""

from functools import partial
from pathlib import Path

from kombu import Producer

from harness.testing.patching import wrap
from harness.testing.rehearsal.handlers import Handlers
from harness.testing.rehearsal.journal import WorkerJournal
from harness.testing.rehearsal.messages import Messages, publish
from harness.testing.rehearsal.statements import note_own_engines


def install(folder: Path, longest_wait: float) -> None:
    """Install the wrappers in a process that has yet to import the app, and whose fail points are enabled."""
    note_own_engines()
    wrap(Producer, "publish", partial(publish, WorkerJournal(folder)))
    Handlers(folder, longest_wait).install()
    Messages(folder).install()
