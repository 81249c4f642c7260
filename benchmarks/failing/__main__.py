"""The command behind `make bench NAME=failing`."""

import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import click

from benchmarks.failing.outcomes import Measurement, Outcomes
from benchmarks.page import Figure
from benchmarks.processes import Spec, resolve_revision
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import ROUNDS
from benchmarks.servers import prepared
from benchmarks.stats import median
from benchmarks.variants import Variant, waiting
from tests.rigs.servers import end_on_sigterm

Step = Callable[[Outcomes], Measurement]
#: The measurements of each round, by revision. The working tree's revision is empty.
Paired = dict[str, list[Measurement]]

ROWS: dict[Step, str] = {
    Outcomes.succeed: "Success",
    Outcomes.fail_plain: "A plain Celery task that raises",
    Outcomes.fail_permanently: "A dead letter from `Permanent`",
    Outcomes.poison: "Poison",
    Outcomes.reschedule: "A failed attempt that is rescheduled",
    Outcomes.replay: "`dead-letters replay` by filter, with its startup",
    Outcomes.run_replayed: "A replayed job that succeeds",
    Outcomes.prune: "`prune`, with its startup",
}
EVERY_OUTCOME = [step for step in ROWS if step is not Outcomes.prune]
ONE_CAUSE = [Outcomes.succeed, Outcomes.fail_permanently, Outcomes.replay, Outcomes.run_replayed, Outcomes.prune]
WARM_UP_JOBS = 20


def measure(
    steps: Sequence[Step], plain: Variant, workers: list[Variant], jobs: int, rounds: int
) -> dict[Step, Paired]:
    """Warm the workers up, and run the rounds. The workers take each step in turn, in alternating order."""
    Outcomes(plain, WARM_UP_JOBS).fail_plain()
    for worker in workers:
        Outcomes(worker, WARM_UP_JOBS).succeed()
        Outcomes(worker, WARM_UP_JOBS).reschedule()
    measured: dict[Step, Paired] = {step: defaultdict(list) for step in steps}
    for number in range(rounds):
        order = workers[::-1] if number % 2 else workers
        for step in steps:
            for worker in [plain] if step is Outcomes.fail_plain else order:
                measurement = step(Outcomes(worker, jobs))
                measured[step][worker.spec.revision].append(measurement)
                click.echo(f"Round {number + 1}, {worker.name}: {ROWS[step]}: {measurement.rate:,.0f}/s", err=True)
    return measured


def list_figures(table: str, row: str, paired: Paired) -> Iterator[Figure]:
    """Yield the figures of one row. Those of another revision are printed, but not published."""
    for revision, rounds in paired.items():
        columns = {
            "Per second": f"{statistics.median(one.rate for one in rounds):,.0f}",
            "CPU ms each": f"{statistics.median(one.processor for one in rounds) * 1000:.1f}",
            "Worker's MiB": f"{rounds[-1].memory:.0f}",
        }
        for column, value in columns.items():
            yield Figure(table, row, f"{column} at {revision}" if revision else column, value, published=not revision)
        if revision:
            gain = median([new.rate / old.rate for new, old in zip(paired[""], rounds, strict=True)])
            yield Figure(table, row, "Gain", str(gain), published=False)


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--jobs", type=click.IntRange(20, 100_000), default=400, help="Jobs per outcome and round.")
@click.option(
    "--rounds", type=click.IntRange(1, 100), help=f"Paired rounds [default: {ROUNDS}, or 1 with --one-cause]."
)
@click.option("--one-cause", is_flag=True, help="Follow dead letters of one cause through their replay and pruning.")
@click.option("--revision", default="", callback=resolve_revision, help="Also compare with this git revision.")
@results_option
def main(jobs: int, rounds: int | None, one_cause: bool, revision: str, results: Path | None) -> None:
    """Measure jobs that fail and their replay, on Redis and a worker with two processes."""
    end_on_sigterm()
    rounds = rounds or (1 if one_cause else ROUNDS)
    recording = Recording("failing", results, rounds)
    specs = dict.fromkeys([Spec("failing_task"), Spec("failing_jobs"), Spec("failing_jobs", revision=revision)])
    steps = ONE_CAUSE if one_cause else EVERY_OUTCOME
    with prepared("redis") as stage:
        os.environ["BENCH_FOLDER"] = str(stage.folder)
        recording.note_server(stage.sql)
        with waiting(specs, stage, concurrency=2) as (plain, *workers):
            measured = measure(steps, plain, workers, jobs, rounds)
    table = f"{jobs:,} dead letters of one cause" if one_cause else f"Outcome of {jobs:,} jobs"
    for step, paired in measured.items():
        recording.add(list_figures(table, ROWS[step], paired))
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.failing")
