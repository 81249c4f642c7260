"""Let a job's child processes fail it, and see that it has ended."""

import mmap
import secrets
from contextlib import suppress
lazy from multiprocessing.shared_memory import SharedMemory

from harness.core.errors import TransactionRefused
from harness.db.guard import TransactionGuard

_SIZE = 2_000


class Fork:
    """The memory that a job shares with its children. A forked one inherits it, and any other opens it by `name`."""

    def __init__(self, opened: SharedMemory | None = None) -> None:
        self.name = opened.name if opened else f"harness_{secrets.token_hex(8)}"
        self._named = opened
        #: In each, the first byte is set when the job has ended, and the rest is a child's violation.
        self._buffers = [_get_buffer(opened) if opened else memoryview(mmap.mmap(-1, _SIZE))]

    @classmethod
    def open(cls, name: str) -> Fork | None:
        """Return the memory that a job has published, or None if the job has ended."""
        try:
            return cls(SharedMemory(name, track=False))
        except FileNotFoundError:
            return None

    def publish(self) -> None:
        """Let other processes open the memory. If this process is killed, the resource tracker removes the name."""
        if self._named is None:
            with suppress(OSError):  # without shared memory, the children run unchecked
                self._named = SharedMemory(self.name, create=True, size=_SIZE)
                self._buffers.append(_get_buffer(self._named))

    @property
    def is_over(self) -> bool:
        """Whether the job has ended. A pool of children may go on to serve other tasks."""
        return bool(self._buffers[0][0])

    @is_over.setter
    def is_over(self, value: bool) -> None:
        for buffer in self._buffers:
            buffer[0] = value

    def end(self) -> None:
        self.is_over = True
        if self._named is not None:
            with suppress(FileNotFoundError):  # a cleaner of temporary files has removed it
                self._named.unlink()

    def write_violation(self, message: str) -> None:
        """Fail the job from a child, whose exception may never reach the handler."""
        self._buffers[0][1:_SIZE] = message.encode(errors="replace")[: _SIZE - 1].ljust(_SIZE - 1)

    def read_violation(self) -> str:
        messages = (bytes(buffer[1:_SIZE]).decode(errors="replace").strip("\0 ") for buffer in self._buffers)
        return next(filter(None, messages), "")


class ChildProcesses:
    """The link between one job and its children, in either process."""

    #: None until the handler has work done in another process.
    fork: Fork | None = None

    def __init__(self, guard: TransactionGuard) -> None:
        self._guard = guard

    def share(self) -> Fork:
        """Return the memory that the children use, creating it if necessary."""
        self.fork = self.fork or Fork()
        return self.fork

    def verify(self) -> None:
        """Raise TransactionRefused if a child has failed the job."""
        if self.fork is not None and self._guard.violation is None and (violation := self.fork.read_violation()):
            raise TransactionRefused(violation)

    def dismiss(self) -> None:
        """Tell the children that the job is over, because a refusal could no longer fail it. Then `verify`."""
        if self.fork is not None:
            self.fork.is_over = True
            self.verify()

    def recall(self) -> None:
        """Undo `dismiss`. A retry follows, and the handler may still wait for its children."""
        if self.fork is not None:
            self.fork.is_over = False


def _get_buffer(memory: SharedMemory) -> memoryview:
    assert memory.buf is not None
    return memory.buf
