"""Measure the round trips and the rate of jobs and of `enqueue`, with PostgreSQL a millisecond away."""

from collections.abc import Iterator
from pathlib import Path

import click

from benchmarks.distance.measure import Comparison, Size, compare_job, compare_request, distant
from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.variants import PREFETCHES
from tests.rigs.servers import end_on_sigterm

#: For each choice of `--only`, the kind of the job, and the title of its row beside each kind of plain task.
JOBS = {
    "sync": ("update_job", {"update_task": "A job on psycopg2"}),
    "once": ("update_once", {"update_task": "A job with `atomic=False` and `once()`, on psycopg2"}),
    "django": (
        "django_update_job",
        {
            "django_update_task": "A Django job, against a task in `atomic()`",
            "django_update_autocommit": "A Django job, against a task in autocommit mode",
        },
    ),
    "async": ("async_update_job", {"async_update_task": "An async job on asyncpg"}),
}
REQUESTS = {"request": "A request that enqueues, on psycopg2", "async-request": "A request that enqueues, on asyncpg"}


def describe(title: str, comparison: Comparison) -> Iterator[Figure]:
    """Yield the figures of one row."""
    yield Figure("Work", title, "Round trips", f"{comparison.round_trips:.3g}")
    yield Figure("Work", title, "Plain Celery's round trips", f"{comparison.plain_round_trips:.3g}")
    yield Figure("Work", title, "Rate relative to plain Celery", str(comparison.ratio))


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True}, help=__doc__)
@click.option("--only", multiple=True, type=click.Choice([*JOBS, *REQUESTS]), help="Measure only this. Repeatable.")
@click.option("--rounds", default=3, type=click.IntRange(1), help="Paired rounds.")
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
    only: tuple[str, ...], rounds: int, jobs: int, requests: int, prefetch: tuple[int, ...], results: Path | None
) -> None:
    end_on_sigterm()
    recording = Recording("distance", results)
    size = Size(rounds, jobs, requests, tuple(dict.fromkeys(prefetch)))
    with distant() as (stage, link):
        recording.note_server(stage.sql)
        for name, (job, titles) in JOBS.items():
            if not only or name in only:
                comparisons = list(compare_job(stage, link, size, job, [*titles]))
                for title, comparison in zip(titles.values(), comparisons, strict=True):
                    recording.add(describe(title, comparison))
        for name, title in REQUESTS.items():
            if not only or name in only:
                recording.add(describe(title, compare_request(link, size, is_async=name.startswith("async"))))
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.distance")
