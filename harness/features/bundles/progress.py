"""A running bundle's progress, in memory shared by the worker's parent and its pool processes.

The pool delivers one result per bundle, at its end. The parent needs to know more when a job is slow or kills its
process: which job is running, and how the earlier ones ended.
"""

import mmap
import os
import struct
import time
from collections import deque
from typing import ClassVar

SLOTS = 1024
SLOT_BYTES = 32 * 1024
MEMORY_BYTES = SLOTS * SLOT_BYTES
#: Seconds before an abandoned slot is reused. Its process may still write to it.
QUARANTINE = 600.0

# A slot starts with four one-byte fields. Length-prefixed replies follow.
_RESERVED, _RUNNING, _FINISHED, _STOPPED, _REPLIES = range(5)
_LENGTH = struct.Struct("H")


class _Slots:
    """The shared memory of one worker."""

    current: ClassVar[_Slots | None] = None

    def __init__(self, memory: mmap.mmap) -> None:
        self.pid = os.getpid()
        self.memory = memory
        self.free = list(range(SLOTS))  # a stack, so only a few pages are ever touched
        self.quarantined: deque[tuple[float, int]] = deque()


def map_progress_memory() -> None:
    """Create this worker's shared memory. Call before the pool forks.

    Memory mapped at import time would be shared by all workers that a launcher forks after importing the app.
    """
    if _Slots.current is None or _Slots.current.pid != os.getpid():
        _Slots.current = _Slots(mmap.mmap(-1, MEMORY_BYTES))


def use_progress_memory(memory: mmap.mmap) -> None:
    """Use `MEMORY_BYTES` of memory that a worker shares with its spawned processes."""
    _Slots.current = _Slots(memory)


class BundleProgress:
    """One bundle's slot. Positions are indexes into the bundle, which holds at most 255 jobs."""

    def __init__(self, slot: int) -> None:
        assert _Slots.current is not None
        self.slot = slot
        self._slots = _Slots.current
        self._memory = _Slots.current.memory
        self._start = slot * SLOT_BYTES
        self._end = self._start + _REPLIES

    # -- in the parent ---------------------------------------------------------------------------------------------

    @classmethod
    def allocate(cls) -> BundleProgress | None:
        """Return a cleared slot, or None if all are in use."""
        if (slots := _Slots.current) is None:
            return None
        while slots.quarantined and slots.quarantined[0][0] < time.monotonic():
            slots.free.append(slots.quarantined.popleft()[1])
        if not slots.free:
            return None
        progress = cls(slots.free.pop())
        slots.memory[progress._start : progress._end] = bytes(_REPLIES)
        return progress

    def release(self) -> None:
        """Free the slot of a bundle whose process has replied."""
        self._slots.free.append(self.slot)

    def abandon(self) -> None:
        """Free the slot later, because its process may still be alive."""
        self._slots.quarantined.append((time.monotonic() + QUARANTINE, self.slot))

    def stop(self) -> int:
        """Prevent further jobs from starting, and return how many the process has reserved.

        Each side writes its own field before reading the other's, so a job is not both started and taken back. If it
        were, the fence would deduplicate it.
        """
        self._memory[self._start + _STOPPED] = 1
        return self._memory[self._start + _RESERVED]

    @property
    def running(self) -> int | None:
        """The position of the running job. None if the process is not working for one particular job."""
        value = self._memory[self._start + _RUNNING]
        return value - 1 if value else None

    def replies(self) -> list[bytes]:
        """Return the replies published so far, in order."""
        replies = []
        offset = self._start + _REPLIES
        for _ in range(self._memory[self._start + _FINISHED]):
            start = offset + _LENGTH.size
            offset = start + _LENGTH.unpack_from(self._memory, offset)[0]
            replies.append(self._memory[start:offset])
        return replies

    # -- in the pool process ---------------------------------------------------------------------------------------

    def reserve(self, count: int) -> bool:
        """Reserve the first `count` jobs. Return False if the parent has stopped the bundle."""
        self._memory[self._start + _RESERVED] = count
        return not self.is_stopped

    @property
    def is_stopped(self) -> bool:
        """Whether the parent has stopped the bundle."""
        return bool(self._memory[self._start + _STOPPED])

    def set_running(self, position: int | None) -> None:
        """Name the job that a crash would be attributed to."""
        self._memory[self._start + _RUNNING] = 0 if position is None else position + 1

    def publish(self, reply: bytes) -> bool:
        """Publish a reply whose outcome is committed. Return False if the slot is full."""
        end = self._end + _LENGTH.size + len(reply)
        if end > self._start + SLOT_BYTES:
            return False
        self._memory[self._end : end] = _LENGTH.pack(len(reply)) + reply
        self._end = end
        self._memory[self._start + _FINISHED] += 1
        return True
