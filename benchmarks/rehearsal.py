"""Measure how long the rehearsal of a job with ten faults takes: `python -m benchmarks.rehearsal`.

The baseline is the least that a test with a worker takes: start one, run the job once and stop it.
"""

import itertools
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import click

from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import ROUNDS
from benchmarks.servers import Stage, prepared
from harness.testing import Worker

FAULTS = 10
ROWS = ("A test that runs the job once", "A worker's first rehearsal, which restarts it", "A later rehearsal")
_accounts = itertools.count(1)


def measure(stage: Stage, folder: Path) -> tuple[float, float, float]:
    """Return the seconds of each of `ROWS`."""
    from benchmarks.apps.rehearsed import COUNT, engine, transfer  # once the stage has exported its URLs

    def observe(account: int) -> object:
        with engine.connect() as connection:
            return connection.scalar(COUNT, {"account": account})

    def run_once() -> None:
        with worker:
            worker.wait(transfer.delay(next(_accounts)).id, "done")

    def rehearse() -> None:
        if (count := len(worker.rehearse(lambda: transfer.s(next(_accounts)), observe))) != FAULTS:
            raise click.ClickException(f"The job has {count} faults, not {FAULTS}.")

    create = partial(Worker, broker_url=stage.broker.url, database_url=stage.postgres.url, service="rehearsed")
    worker = create("benchmarks.apps.rehearsed", folder)
    baseline = _time(run_once)
    with worker:
        return baseline, _time(rehearse), _time(rehearse)


def _time(action: Callable[[], None]) -> float:
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--rounds", default=ROUNDS, show_default=True, type=click.IntRange(1))
@results_option
def main(rounds: int, results: Path | None) -> None:
    recording = Recording("rehearsal", results, rounds)
    with prepared("redis") as stage:
        recording.note_server(stage.sql)
        measured = [measure(stage, stage.folder / f"worker-{number}") for number in range(rounds)]
    for index, row in enumerate(ROWS):
        seconds = [each[index] for each in measured]
        cells = {
            "Seconds, median": f"{median(seconds):.1f}",
            "Seconds, slowest": f"{max(seconds):.1f}",
            "Ratio to the first row": f"{median(each[index] / each[0] for each in measured):.2f}",
        }
        recording.add(Figure("A job with ten faults", row, column, value) for column, value in cells.items())
    recording.finish()


if __name__ == "__main__":
    main()
