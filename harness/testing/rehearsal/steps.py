"""The statements and commits of a handler, the faults at them, and the files in which a test plans those."""

import hashlib
import os
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePath
from typing import NamedTuple

#: While this file exists, the pool has at least two processes.
SPARE_PROCESS = "spare-process"
_CURRENT_RUN = "current-run"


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
    #: The task of the sent job that it strikes. It is empty for the job under test.
    sent_task: str = ""
    #: The places that the job must have passed, which tell the paths of one task's jobs apart.
    passed: frozenset[StepPlace] = frozenset()
    #: The name of the plan of the run's first job.
    run: str = ""


class Flag(StrEnum):
    """A fact about a run that one process sets and another reads."""

    #: The fault has struck a job of the run that this job has begun, or may no longer do so.
    claimed = "claimed"
    #: The fault has struck this job.
    fired = "fired"
    #: The lasting error is over, or the run that waits for another may continue.
    released = "released"
    #: The test has given up on the job, which must now fail for good.
    abandoned = "abandoned"


class FaultPlan:
    """The fault, if any, for the task `task` with the ID `job_id`."""

    def __init__(self, folder: Path, task: str, job_id: str) -> None:
        self.name = hashlib.sha256(ascii((task, job_id)).encode()).hexdigest()[:32]
        self._path = folder / self.name

    def exists(self) -> bool:
        return self._path.exists()

    def write(self, fault: PlannedFault | None) -> None:
        _save(self._path, fault)

    def read(self) -> PlannedFault | None:
        fault: PlannedFault | None = pickle.loads(self._path.read_bytes())
        return fault

    def has(self, flag: Flag) -> bool:
        return self._path.with_suffix(f".{flag}").exists()

    def set(self, flag: Flag) -> bool:
        """Set a flag. Return False if any process has done so before."""
        return _create(self._path.with_suffix(f".{flag}"))

    def claim(self, fault: PlannedFault) -> bool:
        """Let the fault strike this job. Return False if it has struck any job of its run, or that run is over."""
        return _create(self._path.with_name(f"{fault.run}.{Flag.claimed}")) and self.set(Flag.fired)


@dataclass(frozen=True, slots=True)
class CurrentRun:
    """Tells the worker that a run is in progress. Any job that starts is a part of it, unless it is in `leftovers`."""

    fault: PlannedFault | None
    #: The keys of the jobs that were still waiting when the run began.
    leftovers: frozenset[str]

    @staticmethod
    def read(folder: Path) -> CurrentRun | None:
        try:
            run: CurrentRun = pickle.loads((folder / _CURRENT_RUN).read_bytes())
        except FileNotFoundError:
            return None
        return run

    @contextmanager
    def announced(self, folder: Path) -> Iterator[None]:
        _save(folder / _CURRENT_RUN, self)
        try:
            yield
        finally:
            (folder / _CURRENT_RUN).unlink()


def _save(path: Path, value: object) -> None:
    """Write a file that no other process can see half written."""
    draft = path.with_suffix(f".{os.getpid()}")
    draft.write_bytes(pickle.dumps(value))
    draft.replace(path)


def _create(path: Path) -> bool:
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
