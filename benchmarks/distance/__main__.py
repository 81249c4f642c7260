"""Measure the round trips and the rate of jobs and of `enqueue`, with PostgreSQL a millisecond away."""

from collections.abc import Iterator
from pathlib import Path

import click

from benchmarks.distance.measure import Comparison, Row, Size, compare_jobs, compare_request, distant
from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import ROUNDS_HELP
from benchmarks.variants import PREFETCHES
from tests.rigs.servers import end_on_sigterm

#: The rows of each choice of `--only`.
JOBS = {
    "sync": [Row("A job on psycopg2", "update_job", "update_task", is_quoted=True)],
    "once": [Row("A job with `atomic=False` and `once()`, on psycopg2", "update_once", "update_task", is_quoted=True)],
    "django": [
        Row("A Django job, against a task in `atomic()`", "django_update_job", "django_update_task"),
        Row("A Django job, against a task in autocommit mode", "django_update_job", "django_update_autocommit"),
    ],
    "async": [Row("An async job on asyncpg", "async_update_job", "async_update_task")],
}
#: The choices that run in the same rounds, because they have the same plain task.
GROUPS = (("sync", "once"), ("django",), ("async",))
REQUESTS = {"request": "A request that enqueues, on psycopg2", "async-request": "A request that enqueues, on asyncpg"}


def describe(title: str, comparison: Comparison) -> Iterator[Figure]:
    """Yield the figures of one row."""
    yield Figure("Work", title, "Round trips", f"{comparison.round_trips:.3g}")
    yield Figure("Work", title, "Plain Celery's round trips", f"{comparison.plain_round_trips:.3g}")
    ratio = comparison.ratio
    yield Figure("Work", title, "Rate relative to plain Celery", str(ratio), details={"rounds": ratio.rounds})


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True}, help=__doc__)
@click.option("--only", multiple=True, type=click.Choice([*JOBS, *REQUESTS]), help="Measure only this. Repeatable.")
@click.option("--rounds", type=click.IntRange(1), help=ROUNDS_HELP)
@click.option("--jobs", default=500, type=click.IntRange(20), help="Jobs per round.")
@click.option("--requests", default=100, type=click.IntRange(1), help="Requests per round.")
@click.option(
    "--prefetch",
    multiple=True,
    default=PREFETCHES,
    type=click.IntRange(1),
    help="A prefetch multiplier for plain Celery, whose best one counts. Repeatable.",
)
@results_option
def main(
    only: tuple[str, ...], rounds: int | None, jobs: int, requests: int, prefetch: tuple[int, ...], results: Path | None
) -> None:
    end_on_sigterm()
    recording = Recording("distance", results, rounds=1)  # round trips are counted once
    size = Size(rounds, jobs, requests, tuple(dict.fromkeys(prefetch)))
    with distant() as (stage, link):
        recording.note_server(stage.sql)
        for group in GROUPS:
            if rows := [row for name in group if not only or name in only for row in JOBS[name]]:
                for row, comparison in zip(rows, compare_jobs(stage, link, size, rows), strict=True):
                    recording.add(describe(row.title, comparison))
        for name, title in REQUESTS.items():
            if not only or name in only:
                recording.add(describe(title, compare_request(link, size, is_async=name.startswith("async"))))
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.distance")
