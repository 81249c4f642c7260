"""Start the measured workers, and read their CPU time and memory."""

import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from harness.dev.process import ProcessTree

ROOT = Path(__file__).parents[1]
#: The Python environment of the other projects, and the kinds of worker that run in it.
PEERS = ROOT / ".venv-peers" / "bin" / "python"
IN_PEERS = ("batches",)
#: Celery's default prefetch multiplier.
DEFAULT_PREFETCH = 4


class Spec(NamedTuple):
    """A worker's configuration. `kind` is one of `benchmarks.apps.KINDS`.

    A `revision` is a commit whose harness runs in place of the working tree's, on a schema of its own.
    """

    kind: str
    setup: str = "bare"
    prefetch: int = DEFAULT_PREFETCH
    revision: str = ""
    pool: str = "prefork"

    @property
    def name(self) -> str:
        return f"{self.kind}_{self.setup}_{self.prefetch}{self.revision and '_'}{self.revision}"

    def get_environment(self) -> dict[str, str]:
        """Return the environment from which `benchmarks.apps.worker` builds the app."""
        env = os.environ | {
            "PGAPPNAME": self.name,
            "BENCH_NAME": self.name,
            "BENCH_KIND": self.kind,
            "BENCH_SETUP": self.setup,
        }
        if (base := self.setup.partition("_")[0]) in ("remote", "near", "far"):
            env["HARNESS_DATABASE_URL"] = env["BENCH_FAR_URL" if base == "far" else "BENCH_REMOTE_URL"]
        elif base == "distant":
            env["HARNESS_DATABASE_URL"] = env["BENCH_DISTANT_URL"]
        if self.revision:
            env |= {"BENCH_SCHEMA": f"core_{self.revision}", "PYTHONPATH": str(ROOT)}
        return env

    def get_source(self, folder: Path) -> Path:
        """Return the directory to run in. A revision is extracted into `folder` when it is first needed."""
        source = folder / self.revision if self.revision else ROOT
        if not source.exists():
            source.mkdir()
            archive = subprocess.check_output(["git", "archive", self.revision, "harness", "alembic"], cwd=ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=source, check=True)
        return source


def resolve_revision(context: object, parameter: object, name: str) -> str:
    """Return the short hash for a command's option that names a git revision."""
    command = ["git", "rev-parse", "--quiet", "--verify", "--short", "--end-of-options", f"{name}^{{commit}}"]
    found = name and subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if name and not found:
        raise click.BadParameter(f"{name!r} is not a commit of this repository")
    return found


class Worker:
    """A `celery worker` that logs at INFO level."""

    def __init__(self, spec: Spec, folder: Path, concurrency: int) -> None:
        variant = spec.name
        self.variant = variant
        self.node = f"{variant}@bench"
        self.log = folder / f"{variant}.log"
        # Earlier workers of the same name have written to this log, and said that they were ready.
        self._log_offset = self.log.stat().st_size if self.log.exists() else 0
        python = PEERS if spec.kind in IN_PEERS else Path(sys.executable)
        command = [str(python), "-m", "celery", "-A", "benchmarks.apps.worker", "worker", "--loglevel=INFO"]
        command += [f"--concurrency={concurrency}", f"--hostname={self.node}", "--without-gossip", "--without-mingle"]
        command += [f"--prefetch-multiplier={spec.prefetch}", f"--pool={spec.pool}"]
        self.process = ProcessTree(command, folder=spec.get_source(folder), log=self.log, env=spec.get_environment())

    def await_ready(self, seconds: float = 60.0) -> None:
        """Wait until the worker is ready. Raises ServiceError with the end of its log."""
        ready = f"the {self.variant} worker is ready"
        self.process.wait_until(lambda: b" ready." in self.log.read_bytes()[self._log_offset :], seconds, ready)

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
