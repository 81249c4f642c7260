"""The `runs` command, and the runs that `job` shows."""

import re
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from harness.core.durations import format_seconds
from harness.core.errors import ConfigError
from harness.core.quoting import dump_json
from harness.ops.cli.options import AGE, TIME, Parsed, actor_option, choice, json_option
from harness.ops.cli.output import format_time, pluralize, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, OK, current_admin, exit_with, may_read_payloads
from harness.ops.request import read_pair
from harness.worker.reporting.runs import RunOutcome
lazy from harness.features.history.search import Term
lazy from harness.features.history.values import RunFilter, has_placeholder
lazy from harness.ops.access.masking import import_task_modules
lazy from harness.ops.jobs.runs import (
    HISTORY_OFF,
    NO_RECORD,
    OLDER_RUNS,
    ONLY_IDENTIFIERS,
    SEARCH_SYNTAX,
    RunRecord,
    explain_unrecorded,
    explain_withheld,
)


def _join_words(ctx: click.Context, param: click.Parameter, given: tuple[str, ...]) -> str | None:
    """Join the terms of a search, with the quotes that the shell has removed from those with spaces."""
    if len(given) > 1:
        given = tuple(re.sub(r"""^([\w.]+=)?([^="'\[{]* [^="']*)$""", r'\1"\2"', each) for each in given)
    return " ".join(given) or None


@click.command(epilog=EXIT_CODES)
@click.argument("words", metavar="[SEARCH]...", nargs=-1, callback=_join_words)
@click.option("--task", help="Filter by task: shop.charge, or only charge.")
@click.option("--queue", help="Filter by queue.")
@click.option("--worker", help="Filter by worker.")
@click.option("--outcome", type=choice(RunOutcome), metavar="OUTCOME", help=f"One of {', '.join(RunOutcome)}.")
@click.option("--tenant", help="Filter by tenant.")
@click.option("--job-id", help="Filter by job ID.")
@click.option("--root-id", help="Only this task and everything that descends from it.")
@click.option(
    "--argument",
    "arguments",
    multiple=True,
    type=Parsed("name=value", lambda text: Term.parse(*read_pair(text, "="))),
    help="Filter by argument: account_id=7. Repeatable.",
)
@click.option("--newer", type=AGE, help="Maximum age: 2h, 7d, 1d12h.")
@click.option("--since", type=TIME, help="Finished at or after this time: '2027-01-02 18:00 UTC'.")
@click.option("--until", type=TIME, help="Finished before this time.")
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Maximum number of runs.")
@actor_option
@json_option
def runs(newer: float | None, limit: int, as_json: bool, **given: Any) -> None:
    """List recorded runs, newest first.

    SEARCH is a job ID or its start, a task's name, an argument's value, or name=value. Every term must match. Runs are
    recorded with harness_history. Reading their arguments is audited.
    """
    if newer is not None:
        if given["since"] is not None:
            raise click.UsageError("Specify --newer or --since, not both.")
        given["since"] = datetime.now(UTC) - timedelta(seconds=newer)
    admin = current_admin(import_tasks=False)
    found = admin.runs.find(RunFilter(**given), limit=limit + 1, payload=may_read_payloads(admin, reveal=False))
    if as_json:
        write_json([run_json(run) for run in found[:limit]])
    elif found:
        write_runs(found[:limit])
    else:
        write_line(f"No record of a matching run. {NO_RECORD}")
        if given["words"] or given["arguments"] or given["task"]:
            write_line(SEARCH_SYNTAX if given["words"] else OLDER_RUNS)
        if (given["words"] or given["arguments"]) and (unrecorded := explain_unrecorded(admin.harness.settings)):
            with suppress(ConfigError):  # without the tasks' parameters, only the general explanation is known
                import_task_modules(admin.harness)
            write_line(explain_withheld(admin.harness, given["words"], given["arguments"] or ()) or unrecorded)
    if len(found) > limit:
        click.echo("Older runs match as well. Raise --limit, or pass --until.", err=True)
    if not admin.harness.settings.history:
        click.echo(HISTORY_OFF, err=True)
    if (coverage := admin.runs.get_coverage()).dropped:
        dropped = pluralize(coverage.dropped, "run")
        click.echo(f"Workers could not record {dropped}, the last before {format_time(coverage.dropped_at)}.", err=True)
    exit_with(OK if found else NO_MATCH)


def run_json(run: RunRecord) -> dict[str, Any]:
    """Return a run with the fields of the HTTP API."""
    return {name: value for name, value in asdict(run).items() if name not in ("cursor", "links", "steps")}


def write_runs(found: list[RunRecord]) -> None:
    """Print runs as a table, each followed by its arguments, and its result or error."""
    rows = []
    for run in found:
        cells = [format_time(run.finished_at), run.task, run.job_id or "", str(run.attempt), run.outcome]
        cells += [format_seconds(run.duration), run.queue, run.worker]
        details = [", ".join(f"{name}={dump_json(value)}" for name, value in (run.arguments or {}).items())]
        details += [] if run.result is None else [f"result: {dump_json(run.result)}"]
        details.append(": ".join(filter(None, (run.error_type, run.error))))
        rows.append((cells, [line for line in details if line]))
    write_entries(("finished", "task", "job ID", ">attempt", "outcome", ">took", "queue", "worker"), rows)
    if any(has_placeholder(run.arguments) for run in found):
        write_line(ONLY_IDENTIFIERS)
