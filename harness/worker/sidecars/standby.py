"""Fork a sidecar when its worker starts, and let it sleep until the worker is elected.

A later start is costly either way. A new interpreter imports the application again, and a fork inherits the locks and
files of the tasks that are running.
"""

import os
import selectors
from collections.abc import Callable
from functools import partial

from harness.worker.reporting.counters import Pipe
from harness.worker.sidecars.process import start_child

#: Seconds between a sleeping process's checks that its worker is alive. Only Linux signals the worker's death.
CHECK_EVERY = 2.0


class StandbySidecar:
    """A child process that calls `main` once it is woken. Create it while the worker has no threads."""

    def __init__(self, main: Callable[[], int]) -> None:
        self._pipe = Pipe()
        self._worker_pid = os.getpid()
        self.pid = start_child(partial(self._run_when_woken, main))

    def wake(self) -> None:
        """Have the process call `main`."""
        self._pipe.write(b"")
        self.close()

    def close(self) -> None:
        """Close the pipe in the calling process."""
        self._pipe.close()

    def _run_when_woken(self, main: Callable[[], int]) -> int:
        with selectors.DefaultSelector() as selector:
            selector.register(self._pipe.reader, selectors.EVENT_READ)
            while not selector.select(CHECK_EVERY):
                if os.getppid() != self._worker_pid:
                    return 0
        self.close()
        return main()
