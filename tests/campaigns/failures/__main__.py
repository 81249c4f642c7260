"""The command line of the failures campaign."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from tests.campaigns.failures import report
from tests.campaigns.failures.case import BROKERS, SIDES, Case
from tests.campaigns.failures.count import Row
from tests.campaigns.failures.lanes import lanes, run
from tests.campaigns.failures.saved import SavedResults
from tests.campaigns.failures.scenarios import ALL
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing

PAGE = Path(__file__).parents[3] / "build" / "failures.md"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--only", metavar="PATTERN", multiple=True, help="Select cases by name fragment, or a group with 'way:7'."
)
@click.option("--broker", type=click.Choice(BROKERS), multiple=True, help="[default: both]")
@click.option("--side", type=click.Choice(SIDES), multiple=True, help="[default: both]")
@click.option(
    "--lanes", "side_by_side", type=click.IntRange(1, 32), default=6, show_default=True, help="Parallel workers."
)
@click.option(
    "--profile",
    type=click.Choice(["bare", "production"]),
    default="bare",
    show_default=True,
    help="'production' adds Sentry, task events, Redis results, receivers and max_tasks_per_child to both sides.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
@click.option("--list", "listed", is_flag=True, help="List the cases and exit.")
@click.option("--logs", type=click.Path(path_type=Path), help="Directory for the workers' logs [default: not kept].")
@click.option(
    "--keep",
    type=click.Path(path_type=Path),
    help="Save results in this file, and skip the cases that have already passed in it.",
)
@click.option(
    "--page",
    type=click.Path(path_type=Path),
    help="Output file for the table [default: build/failures.md, if all cases are run].",
)
def main(
    only: tuple[str, ...],
    broker: tuple[str, ...],
    side: tuple[str, ...],
    side_by_side: int,
    profile: str,
    as_json: bool,
    listed: bool,
    logs: Path | None,
    keep: Path | None,
    page: Path | None,
) -> None:
    """Run each failure scenario on the harness and on plain Celery, and compare the outcomes.

    Starts its own servers and workers. The last line is `cases: N lost: 0 doubled: 0 without evidence: 0`.

    Exit status: 0 if every harness result is as expected; 1 if not; 2 for invalid options; 3 if RabbitMQ is not
    installed.
    """
    cases = [case for case in ALL if not only or any(_matches(case, pattern) for pattern in only)]
    if not cases:
        raise click.UsageError("no case matches; see --list")
    if listed:
        for case in cases:
            click.echo(f"{case.way:>2}  {case.name}: {case.description}")
        return
    brokers = broker or BROKERS
    if "rabbitmq" in brokers and (missing := rabbitmq_missing()):
        click.echo(f"failures: {missing}; or --broker redis", err=True)
        sys.exit(3)
    saved = SavedResults(keep and _for_profile(keep, profile), cases)
    todo = lanes(cases, brokers, side or SIDES, saved.has)
    total = sum(len(lane.cases) for lane in todo)
    console = Console(stderr=True)
    if not console.is_terminal:
        console.width = 500
    columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with (
        tempfile.TemporaryDirectory(prefix="failures-") as folder,
        closing(Servers()) as servers,
        Progress(*columns, console=console, transient=True) as bar,
    ):
        task = bar.add_task("servers", total=total)
        servers.databases()
        if profile == "production":
            os.environ["FAILURES_RESULTS_URL"] = servers.own_redis().url
        for name in brokers:
            servers.rabbitmq_url() if name == "rabbitmq" else servers.redis_url()

        def on_row(row: Row) -> None:
            saved.add(row)
            bar.update(task, advance=1, description=row.case.name)
            bad = row.side == "harness" and row.bad
            if bad or not console.is_terminal:
                text = f"{row.side:8}{row.broker:9}{row.case.name}: {row.seconds:.1f} s, {_short(row)}"
                console.print(text, style="red" if bad else None, highlight=False, markup=False)

        run(todo, servers, logs or Path(folder), side_by_side, on_row)
    rows = [row for row in saved.rows.values() if row.broker in brokers and row.side in (side or SIDES)]
    complete = not (only or broker or side)
    if page or complete:
        page = page or _for_profile(PAGE, profile)
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(report.markdown(rows))
    if as_json:
        click.echo(report.as_json(rows))
    else:
        Console(width=None if console.is_terminal else 200).print(report.for_terminal(rows))
        for text in report.faults(rows):
            click.echo(f"not as expected: {text}")
        click.echo(report.plain_line(rows))
        click.echo(report.last_line(rows))
    sys.exit(1 if report.faults(rows) else 0)


def _for_profile(file: Path, profile: str) -> Path:
    """Keep the results of different profiles in different files."""
    return file if profile == "bare" else file.with_stem(f"{file.stem}-{profile}")


def _short(row: Row) -> str:
    if row.fault:
        return row.fault
    return (
        f"{row.effects} effects, {row.letters} letters, {row.waiting} waiting, lost {row.lost}, doubled {row.doubled}"
    )


def _matches(case: Case, pattern: str) -> bool:
    return pattern == f"way:{case.way}" or pattern.casefold() in case.name.casefold()


if __name__ == "__main__":
    end_on_sigterm()
    main(prog_name="python -m tests.campaigns.failures")
