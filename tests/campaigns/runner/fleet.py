"""A campaign's workers."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Collection
from contextlib import suppress

from tests.rigs.workers import Worker, until


class Fleet(list[Worker]):
    """Workers that start and end together."""

    def start(self) -> None:
        """Start the workers that are not running, and wait until they are ready."""
        for worker in self.revive():
            what = f"worker ready, see {worker.log}"
            until(lambda worker=worker: worker.has_logged(" ready.") or not worker.alive, 240, what)
            assert worker.alive, worker.text()[-3000:]

    def revive(self) -> list[Worker]:
        """Launch the workers that are not running, as a supervisor would, and return them without waiting."""
        stopped = [worker for worker in self if not worker.alive]
        for worker in stopped:
            worker.end()  # its children may have outlived it
            worker.launch()
        return stopped

    def stop(self) -> None:
        """Shut all workers down warmly, so that the broker takes back their messages."""
        for worker in self:
            worker.terminate()
        for worker in self:
            worker.stop()

    def close(self) -> None:
        for worker in self:
            worker.end()


def kill(pid: int) -> None:
    """Kill a process, unless it has already gone."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def kill_one(pids: Collection[int], rng: random.Random) -> None:
    """Kill one of these processes, if there are any."""
    if pids:
        kill(rng.choice(sorted(pids)))
