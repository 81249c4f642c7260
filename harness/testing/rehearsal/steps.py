"""The statements and commits of a handler, and the faults that a rehearsal can inject at them."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath
from typing import NamedTuple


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
