"""Start the measured workers, and read their CPU time and memory."""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from harness.dev.process import ProcessTree

ROOT = Path(__file__).parents[1]
#: The Python environment of the other projects, and the kinds of worker that run in it.
PEERS = ROOT / ".venv-peers" / "bin" / "python"
IN_PEERS = ("batches",)
#: Celery's default prefetch multiplier.
DEFAULT_PREFETCH = 4


class Spec(NamedTuple):
    """A worker's configuration. `kind` is one of `benchmarks.apps.KINDS`."""

    kind: str
    setup: str = "bare"
    prefetch: int = DEFAULT_PREFETCH

    @property
    def name(self) -> str:
        return f"{self.kind}_{self.setup}_{self.prefetch}"


class Worker:
    """A prefork `celery worker` that logs at INFO level."""

    def __init__(self, spec: Spec, folder: Path, concurrency: int) -> None:
        variant = spec.name
        self.variant = variant
        self.node = f"{variant}@bench"
        self.log = folder / f"{variant}.log"
        python = PEERS if spec.kind in IN_PEERS else Path(sys.executable)
        command = [str(python), "-m", "celery", "-A", "benchmarks.apps.worker", "worker", "--loglevel=INFO"]
        command += [f"--concurrency={concurrency}", f"--hostname={self.node}", "--without-gossip", "--without-mingle"]
        command += [f"--prefetch-multiplier={spec.prefetch}"]
        env = os.environ | {
            "PGAPPNAME": variant,
            "BENCH_NAME": variant,
            "BENCH_KIND": spec.kind,
            "BENCH_SETUP": spec.setup,
        }
        if spec.setup == "remote":
            env["HARNESS_DATABASE_URL"] = env["BENCH_REMOTE_URL"]
        self.process = ProcessTree(command, folder=ROOT, log=self.log, env=env)

    def await_ready(self, seconds: float = 60.0) -> None:
        """Wait until the worker is ready. Raises ServiceError with the end of its log."""
        ready = f"the {self.variant} worker is ready"
        self.process.wait_until(lambda: b" ready." in self.log.read_bytes(), seconds, ready)

    def stop(self) -> None:
        """Warm shutdown; SIGKILL to all its processes after 15 s."""
        self.process.end(15)

    def children(self) -> list[int]:
        """Return the IDs of the pool and sidecar processes."""
        return children(self.process.pid)


def children(pid: int) -> list[int]:
    """Return the children of a process's main thread, or none where /proc is missing."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def family(pids: Iterable[int]) -> list[int]:
    """Return these processes and all their descendants."""
    return [one for pid in pids for one in (pid, *family(children(pid)))]


def memory(pids: Iterable[int]) -> float:
    """Return the total proportional set size of these processes in MiB, or 0 where /proc is missing."""
    total = 0
    for pid in pids:
        with suppress(OSError):
            total += int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0])
    return total / 1024


def used(pids: Iterable[int]) -> float:
    """Return the CPU seconds that these processes have used, or 0 where /proc is missing."""
    total = 0
    for pid in pids:
        for entry in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with suppress(OSError):
                total += int(entry.read_text().split()[0])
    return total / 1e9
