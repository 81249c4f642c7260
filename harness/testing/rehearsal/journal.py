"""The events that a rehearsing worker reports to its test, in one file that all processes append to."""

import os
import pickle
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.testing.rehearsal.steps import HandlerStep, SourceLine, TaskForm
from harness.worker.reporting.runs import RunOutcome

_LENGTH = struct.Struct("!I")


@dataclass(frozen=True, slots=True)
class Ready:
    """The worker has begun to consume. `forms` has an entry for each of its tasks."""

    queues: frozenset[str]
    forms: Mapping[str, TaskForm]
    is_prefork: bool
    #: Whether its broker is `harness://`, where a message is an inbox row.
    has_own_transport: bool
    #: The tasks in its `beat_schedule`.
    periodic: frozenset[str]


@dataclass(frozen=True, slots=True)
class Resized:
    """The pool has gained or lost its spare process."""

    has_spare: bool


@dataclass(frozen=True, slots=True)
class MessageEvent:
    """An event of the job or task with this ID."""

    id: str


@dataclass(frozen=True, slots=True)
class Published(MessageEvent):
    """A message has gone to the broker. `due` is the Unix timestamp of its ETA."""

    task: str
    queue: str
    due: float | None


@dataclass(frozen=True, slots=True)
class Fetched(MessageEvent):
    """The worker has taken a message from the broker. `copy` has the arguments of `Producer.publish` that repeat it."""

    task: str
    due: float | None
    copy: Mapping[str, Any]


class Requeued(MessageEvent):
    """The worker has returned a message to the broker."""


class Started(MessageEvent):
    """A pool process has accepted a message. One that is settled at once may not be reported."""


@dataclass(frozen=True, slots=True)
class RunEnded(MessageEvent):
    """A run has ended. `error` is the class and message of its exception."""

    outcome: RunOutcome
    error: str


class Settled(MessageEvent):
    """The worker has finished with a message, and has stored its dead letter if it left one."""


@dataclass(frozen=True, slots=True)
class Called(MessageEvent):
    """The process `pid` has called the handler of `task`, for the job under test or one that it has sent."""

    pid: int
    task: str


@dataclass(frozen=True, slots=True)
class Reached(MessageEvent):
    """The handler has passed a step."""

    step: HandlerStep


class Fired(MessageEvent):
    """The planned fault has struck."""


class Aborted(MessageEvent):
    """An injected error is about to abort the handler's transaction, or its savepoint."""


@dataclass(frozen=True, slots=True)
class CallbackAdded(MessageEvent):
    """The callback at `line` is to run after a commit."""

    line: SourceLine


@dataclass(frozen=True, slots=True)
class CallEnded(MessageEvent):
    """A call of the handler has ended. `caught_error` means that it returned normally after an injected error."""

    pid: int
    caught_error: bool


Event = Ready | Resized | MessageEvent


class WorkerJournal:
    """The file of events in a rehearsal's folder."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "journal"
        self._offset = 0

    def add(self, event: Event) -> None:
        """Append an event. It takes one system call, so neither a kill nor another process can split it."""
        data = pickle.dumps(event)
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, _LENGTH.pack(len(data)) + data)
        finally:
            os.close(descriptor)

    def has_new(self) -> bool:
        """Return whether `read_new` has yet to read a part of the file."""
        return self._path.stat().st_size > self._offset

    def read_new(self) -> Iterator[Event]:
        """Yield the events that this object has not yielded before."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            while len(head := file.read(_LENGTH.size)) == _LENGTH.size:
                [length] = _LENGTH.unpack(head)
                if len(data := file.read(length)) < length:  # it is still being written
                    return
                self._offset = file.tell()
                yield pickle.loads(data)
