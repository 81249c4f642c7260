"""Wake a thread or an event loop that waits for file descriptors."""

import os
from contextlib import suppress
from weakref import finalize


class Doorbell:
    """A pipe that is readable from `ring` until `clear`. Any thread may ring it, even after its reader has ended."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        self._is_ringing = False
        for descriptor in (self._reader, self._writer):
            os.set_blocking(descriptor, False)
            finalize(self, os.close, descriptor).atexit = False

    def fileno(self) -> int:
        return self._reader

    def ring(self) -> None:
        if not self._is_ringing:
            self._is_ringing = True
            os.write(self._writer, b".")

    def clear(self) -> None:
        """Call this before looking for work."""
        with suppress(BlockingIOError):
            os.read(self._reader, 1024)
        self._is_ringing = False
