"""The `trends` command."""

from dataclasses import asdict

import click

from harness.core.durations import format_seconds
from harness.ops.cli.options import choice, json_option
from harness.ops.cli.output import write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, fail
from harness.ops.jobs.trends import Figures, Period
from harness.outcomes.counts import Percentiles
lazy from harness.ops.cli.jobs.status import write_task_stats
lazy from harness.ops.errors import NotFound

_COLUMNS = (">completed", ">retried", ">failed", ">depth", "wait p50/p95/p99", "duration p50/p95/p99")


@click.command(epilog=EXIT_CODES)
@click.option("--task", help="Only this task.")
@click.option("--queue", help="Only this queue.")
@click.option("--period", type=choice(Period), default="hour", show_default=True, help="How far back to go.")
@click.option("--intervals", is_flag=True, help="List each interval of the period. JSON always has them.")
@json_option
def trends(task: str | None, queue: str | None, period: str, intervals: bool, as_json: bool) -> None:
    """Show throughput, depth, waits and durations.

    The figures are those of the console's Trends page, for a task, a queue or the whole service. The depth is the most
    messages that were seen waiting, and for a task that of its queue.
    """
    try:
        trend = current_admin().trends.get(Period(period), task=task, queue=queue)
    except NotFound as error:
        fail(str(error), NO_MATCH)
    if as_json:
        write_json(asdict(trend))
        return
    rows = [(f"{point.start.astimezone():%a %H:%M}", point) for point in trend.points if intervals]
    rows += [(f"last {period}", trend.total), *((f"queue {name}", total) for name, total in trend.queues.items())]
    write_entries(("runs of", *_COLUMNS), (((name, *_format_figures(figures)), ()) for name, figures in rows))
    if trend.tasks:
        write_line()
        write_task_stats(trend.tasks)


def _format_figures(figures: Figures) -> list[str]:
    counts = (figures.completed, figures.retried, figures.failed, "-" if figures.depth is None else figures.depth)
    return [*map(str, counts), _format_percentiles(figures.wait), _format_percentiles(figures.duration)]


def _format_percentiles(times: Percentiles | None) -> str:
    return "-" if times is None else " / ".join(map(format_seconds, (times.p50, times.p95, times.p99)))
