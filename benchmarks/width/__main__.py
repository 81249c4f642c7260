"""Time the features through every interface, at a usual size and at ten times that, and list the worst first."""

import os
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import click

from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.servers import Stage, prepared
from benchmarks.width import imports, operations, plugin
from benchmarks.width.measure import LARGER, Case, Result, measure
from tests.rigs.servers import end_on_sigterm

OPERATIONS = {
    "python": operations.list_python_cases,
    "cli": operations.list_cli_cases,
    "api": operations.list_api_cases,
    "console": operations.list_console_cases,
}
INTERFACES = ("worker", *OPERATIONS, "pytest", "import")


def list_cases(stage: Stage, interfaces: Sequence[str], jobs: int) -> Generator[tuple[str, Case]]:
    """Yield each case with its interface, while the processes that it needs are running."""
    os.environ["BENCH_FOLDER"] = str(stage.folder)
    from benchmarks.width.jobs import list_cases as list_job_cases  # once the stage has exported its URLs

    if "worker" in interfaces:
        yield from (("worker", case) for case in list_job_cases(stage, jobs))
    if chosen := [name for name in OPERATIONS if name in interfaces]:
        with operations.open_sites(stage, 20 * jobs) as sites:
            yield from ((name, case) for name in chosen for case in OPERATIONS[name](sites))
    if "pytest" in interfaces:
        yield from (("pytest", case) for case in plugin.list_cases(stage, jobs // 5))
    if "import" in interfaces:
        yield from (("import", case) for case in imports.list_cases(stage, jobs // 2))


def describe(interface: str, result: Result) -> Iterator[Figure]:
    """Yield the figures of one row."""
    cells = {
        "Size": f"{result.case.size:,}",
        "Seconds": f"{result.seconds[0]:.3f}",
        f"Growth at {LARGER} times the size": f"{result.growth:.1f}",
        "Growth that the work needs": "1" if result.case.is_flat else str(LARGER),
        "Time relative to plain Celery, at each size": ", ".join(f"{ratio:.2f}" for ratio in result.ratios) or "-",
    }
    for column, value in cells.items():
        yield Figure("Work, worst first", f"{interface}: `{result.case.name}`", column, value)


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True}, help=__doc__)
@click.option("--only", multiple=True, type=click.Choice(INTERFACES), help="Measure only this interface. Repeatable.")
@click.option("--rounds", default=3, type=click.IntRange(1, 10), help="Rounds at each size.")
@click.option(
    "--jobs", default=100, type=click.IntRange(5), help="The usual number of jobs. The other sizes follow it."
)
@results_option
def main(only: tuple[str, ...], rounds: int, jobs: int, results: Path | None) -> None:
    end_on_sigterm()
    recording = Recording("width", results, rounds)
    measured = []
    with prepared("redis") as stage, closing(list_cases(stage, only or INTERFACES, jobs)) as cases:
        recording.note_server(stage.sql)
        for interface, case in cases:
            measured.append((interface, result := measure(case, rounds)))
            cells = "; ".join(figure.value for figure in describe(interface, result))
            click.echo(f"{interface}: {case.name}: {cells}", err=True)
    for interface, result in sorted(measured, key=lambda each: -each[1].gap):
        recording.add(describe(interface, result))
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.width")
