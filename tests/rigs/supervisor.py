"""A stand-in for the process manager that restarts a worker."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests.rigs.workers import Worker


@contextmanager
def supervised(worker: Worker) -> Iterator[None]:
    """Restart the worker whenever it dies."""
    over = threading.Event()

    def supervise() -> None:
        while not over.wait(0.1):
            if not worker.alive:
                worker.kill()  # its orphaned processes
                worker.launch()

    thread = threading.Thread(target=supervise)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
