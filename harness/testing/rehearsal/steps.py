"""The statements and commits of a handler, the faults at them, and the files in which a test plans those."""

import hashlib
import pickle
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePath
from typing import NamedTuple

#: While this file exists, the pool has at least two processes.
SPARE_PROCESS = "spare-process"


class TaskForm(StrEnum):
    """The way in which a task's writes are committed."""

    one_transaction = "one_transaction"
    own_commits = "own_commits"
    tracked = "tracked"
    untracked = "untracked"


class SourceLine(NamedTuple):
    """A line of the application."""

    file: str
    number: int

    def __str__(self) -> str:
        return f"{PurePath(self.file).name}:{self.number}"


class StepPlace(NamedTuple):
    """The origin of a statement or commit. `lines` are the application's callers, innermost first."""

    is_commit: bool
    lines: tuple[SourceLine, ...]


class StepPosition(NamedTuple):
    """One pass at a place. `number` counts from 1 in each call of the handler."""

    place: StepPlace
    number: int


class HandlerStep(NamedTuple):
    """A statement or commit that the handler has reached.

    Attributes:
        commits: Whether it is a commit, or a write in autocommit mode.
        can_fail: False for the commits that the harness makes, whose errors are not the handler's to deal with.
        is_internal: Whether it writes to the harness's tables, as `.delay()` does, or to a result backend or a cache.
    """

    position: StepPosition
    writes: bool
    commits: bool
    can_fail: bool = True
    is_internal: bool = False

    @property
    def is_application_write(self) -> bool:
        return self.writes and not self.is_internal


class FaultKind(StrEnum):
    """The kind of fault that a rehearsal has injected. Each equals its string."""

    duplicate_after = "duplicate_after"
    """The message is delivered again after the first run."""
    duplicate_during = "duplicate_during"
    """The message is delivered to a second pool process while the first is about to commit."""
    overlap = "overlap"
    """The same signature runs under a second ID, while the first job is about to write or commit."""
    error = "error"
    """PostgreSQL raises an error in place of one statement, or of one of the task's own commits."""
    lasting_error = "lasting_error"
    """The application's last write fails until the job is done or dead."""
    lost_connection = "lost_connection"
    """The connection is cut just before one statement, or one of the task's own commits."""
    kill_in_handler = "kill_in_handler"
    """The pool process is killed at one of the handler's statements, in a job that is one transaction."""
    kill_before_commit = "kill_before_commit"
    """The pool process is killed just before a commit."""
    kill_after_commit = "kill_after_commit"
    """The pool process is killed just after a commit."""
    kill_after_handler = "kill_after_handler"
    """The pool process is killed when the handler has returned."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault and its name in the report. Without a `position`, it strikes when the handler has returned."""

    kind: FaultKind
    name: str
    position: StepPosition | None = None


class Flag(StrEnum):
    """A fact about a run that one process sets and another reads."""

    #: The fault has struck.
    fired = "fired"
    #: The lasting error is over, or the run that waits for another may continue.
    released = "released"
    #: The test has given up on the job, which must now fail for good.
    abandoned = "abandoned"


class FaultPlan:
    """The fault, if any, for the task `task` with the ID `job_id`."""

    def __init__(self, folder: Path, task: str, job_id: str) -> None:
        self._path = folder / hashlib.sha256(ascii((task, job_id)).encode()).hexdigest()[:32]

    def exists(self) -> bool:
        return self._path.exists()

    def write(self, fault: PlannedFault | None) -> None:
        self._path.write_bytes(pickle.dumps(fault))

    def read(self) -> PlannedFault | None:
        fault: PlannedFault | None = pickle.loads(self._path.read_bytes())
        return fault

    def has(self, flag: Flag) -> bool:
        return self._path.with_suffix(f".{flag}").exists()

    def set(self, flag: Flag) -> bool:
        """Set a flag. Return False if any process has done so before."""
        try:
            self._path.with_suffix(f".{flag}").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True
