"""Keep a process that a handler forks off the job's connection."""

import mmap
from dataclasses import dataclass, field

from harness.db.probes import Locks

_MAX_MESSAGE_BYTES = 2_000


@dataclass(slots=True)
class Fork:
    """What a job and its forked children know of each other.

    Attributes:
        locks: The locks of its transaction at the time of the fork.
    """

    locks: Locks = field(default_factory=Locks)
    #: Shared by all of them. The first byte is set when the job has ended, and the rest is a child's violation.
    _memory: mmap.mmap = field(default_factory=lambda: mmap.mmap(-1, _MAX_MESSAGE_BYTES))

    @property
    def is_over(self) -> bool:
        """Whether the job has ended. A pool of children may go on to serve other tasks."""
        return bool(self._memory[0])

    def end(self) -> None:
        self._memory[0] = 1

    def write_violation(self, message: str) -> None:
        """Fail the job from a child, whose exception may never reach the handler."""
        self._memory[1:] = message.encode(errors="replace")[: _MAX_MESSAGE_BYTES - 1].ljust(_MAX_MESSAGE_BYTES - 1)

    def read_violation(self) -> str:
        return self._memory[1:].decode(errors="replace").strip("\0 ")
