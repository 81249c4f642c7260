"""Count a job's Python calls, SQL statements and PostgreSQL instructions, which do not depend on the machine's load."""

import json
import os
import re
import shlex
import shutil
import signal
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import click

from benchmarks import traffic
from benchmarks.processes import Spec, resolve_revision
from benchmarks.rounds import Progress
from benchmarks.servers import prepared
from benchmarks.variants import Variant, waiting
from harness.dev.postgres import Postgres, find_binaries
from harness.dev.process import ServiceError

RECORD = Path(__file__).with_name("counts.json")
#: The kind of worker and the workload of each row.
SETUPS = {
    "own connection": (Spec("harness"), "delay"),
    "enqueue": (Spec("harness"), "enqueue"),
    "sessions=": (Spec("sessions"), "delay"),
    "Django": (Spec("django_job"), "delay"),
    "atomic=False": (Spec("not_atomic"), "delay"),
    "results and Sentry": (Spec("sessions", "production"), "delay"),
}
JOBS = 40
#: Each job's handler, as `benchmarks.apps.calls` names it.
_HANDLERS = ("benchmarks.apps.ledger:write", "benchmarks.apps.django_orm:credit")
#: The function of PostgreSQL that each job calls once, for the ID of its ledger row.
_MARKER = "nextval_oid"


@dataclass(frozen=True)
class Counts:
    """The work for one job. `calls` are those of the pool process, by function."""

    calls: dict[str, float]
    traffic: traffic.Traffic
    instructions: float | None

    def summarize(self) -> dict[str, float]:
        """Return the figures that must not rise."""
        return {
            "calls": round(sum(self.calls.values())),
            "statements": self.traffic.statements,
            "round_trips": self.traffic.round_trips,
        }


def measure(
    names: Sequence[str] = tuple(SETUPS), revision: str = "", *, instructions: bool = False
) -> dict[str, Counts]:
    """Count the setups on a real worker of the working tree, or of a git revision."""
    counts: dict[str, Counts] = {}
    with (
        _under_callgrind() if instructions else nullcontext() as binaries,
        prepared("redis", binaries=binaries) as stage,
    ):
        os.environ["BENCH_CALLS"] = str(stage.folder)
        if instructions:  # under valgrind, the usual hashing of a password makes connections time out
            stage.sql.rows("SET scram_iterations = 1; ALTER ROLE CURRENT_USER PASSWORD %s", stage.postgres.password)
        for spec, group in groupby(names, lambda name: SETUPS[name][0]):
            with waiting([spec._replace(revision=revision)], stage, 1) as [variant]:
                counts |= {name: _count(variant, SETUPS[name][1], binaries) for name in group}
    return counts


def _count(variant: Variant, workload: str, binaries: Path | None) -> Counts:
    variant.workload, stage = workload, variant.stage
    _run(variant, 10)  # connects, and fills the caches
    calls = _run(variant, JOBS)
    dumps = sorted((binaries / "out").glob("*.*"), key=lambda path: int(path.suffix[1:])) if binaries else []
    sent = traffic.count([variant], stage.postgres, stage.sql)[variant.name]
    _await_calls(variant, variant.jobs_done)
    totals = [_read_total(path) for path in dumps if int(path.stem) in sent.backends][-JOBS:]
    return Counts({name: n / JOBS for name, n in calls.items()}, sent, statistics.median(totals) if totals else None)


def _run(variant: Variant, jobs: int) -> Counter[str]:
    before = _await_calls(variant, variant.jobs_done)
    variant.work_off(jobs)
    return _await_calls(variant, variant.jobs_done) - before


def _await_calls(variant: Variant, jobs: int) -> Counter[str]:
    """Return the pool process's calls so far, once they include `jobs` jobs."""
    path = variant.stage.folder / f"{variant.name}.calls"

    def read() -> Counter[str]:
        return Counter(json.loads(path.read_text()) if path.exists() else {})

    variant.worker.process.wait_until(lambda: sum(map(read().__getitem__, _HANDLERS)) >= jobs, 60, "calls are saved")
    return read()


def _read_total(dump: Path) -> int:
    return int(re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[0])


@contextmanager
def _under_callgrind() -> Iterator[Path]:
    """Provide PostgreSQL binaries whose backends write their instructions between two jobs to `out/PID.NUMBER`."""
    with tempfile.TemporaryDirectory(prefix="harness-callgrind-") as name:
        folder = Path(name)
        user = Postgres(folder)._user()
        real = find_binaries(user)
        (folder / "out").mkdir()
        if user is not None:
            folder.chmod(0o755)
            os.chown(folder / "out", *user)
        (folder / "initdb").symlink_to(real / "initdb")
        command = ["valgrind", "--quiet", "--vgdb=no", "--tool=callgrind", f"--dump-before={_MARKER}"]
        command += [f"--callgrind-out-file={folder}/out/%p", str(real / "postgres")]
        (folder / "postgres").write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (folder / "postgres").chmod(0o755)
        yield folder


def _report(counts: dict[str, Counts], functions: int, show: Progress) -> None:
    show("| per job | Python calls | statements | round trips | PostgreSQL instructions |\n" + "| --- " * 5 + "|")
    for name, one in counts.items():
        figures = " | ".join(f"{figure:,g}" for figure in one.summarize().values())
        show(f"| {name} | {figures} | {f'{round(one.instructions, -3):,.0f}' if one.instructions else '-'} |")
    for name, one in counts.items():
        for function, calls in Counter(one.calls).most_common(functions):
            show(f"{name}: {calls:6.2f} {function}")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--setup", multiple=True, type=click.Choice([*SETUPS]), help="Count only this setup. Repeatable.")
@click.option("--revision", default="", callback=resolve_revision, help="Count this git revision instead.")
@click.option(
    "--instructions/--no-instructions",
    default=shutil.which("valgrind") is not None,
    help="Run PostgreSQL under valgrind [default: if it is installed].",
)
@click.option("--functions", type=click.IntRange(0), default=0, help="List this many of the most called functions.")
@click.option("--record", is_flag=True, help="Update benchmarks/counts.json, which a test compares with.")
def main(setup: tuple[str, ...], revision: str, instructions: bool, functions: int, record: bool) -> None:
    """Count the work for one job that inserts a row. Starts its own PostgreSQL, Redis and workers."""
    if instructions and not shutil.which("valgrind"):
        raise click.UsageError("--instructions needs valgrind: apt-get install valgrind")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        counts = measure(setup or tuple(SETUPS), revision, instructions=instructions)
    except (ServiceError, RuntimeError) as error:
        raise click.ClickException(str(error)) from error
    _report(counts, functions, click.echo)
    if record:
        recorded = json.loads(RECORD.read_text()) | {name: one.summarize() for name, one in counts.items()}
        RECORD.write_text(json.dumps(recorded, indent=1) + "\n")


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.counts")
