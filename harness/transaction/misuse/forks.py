"""Keep a process that a handler forks off the job's connection."""

import mmap

_MAX_MESSAGE_BYTES = 2_000


class Fork:
    """The memory that a job shares with its forked children."""

    def __init__(self) -> None:
        #: The first byte is set when the job has ended, and the rest is a child's violation.
        self._memory = mmap.mmap(-1, _MAX_MESSAGE_BYTES)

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
