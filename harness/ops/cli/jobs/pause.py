"""The `pause`, `resume` and `schedule` commands."""

from dataclasses import asdict
from datetime import datetime

import click

from harness.core.quoting import escape
from harness.ops.cli.options import Parsed, actor_option, json_option, reject_options, until_options
from harness.ops.cli.output import format_time, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, current_harness, fail
from harness.ops.cli.unmatched import reject_damaged, warn_if_damaged
from harness.store.pauses import RATE, Pause, What
lazy from harness.ops.jobs import steer
lazy from harness.worker.reporting.periodic_runs import RECEIVED


def _parse_target(text: str) -> tuple[What, str]:
    """Read `job:NAME`, `queue:NAME`, `tenant:NAME` or `key:NAME`. A bare name is a job."""
    kind, colon, name = text.partition(":")
    return (What(kind.lower()), name) if colon and kind.lower() in [*What] else (What.job, text)


@click.command("pause", epilog=EXIT_CODES)
@click.argument("what", type=Parsed("what", _parse_target), required=False)
@click.option("--reason", help="The reason, shown on held jobs and in the audit log.")
@until_options
@click.option("--rate", type=float, metavar="N", help="Throttle the job to N per second instead.")
@actor_option
@json_option
def pause(
    what: tuple[What, str] | None, reason: str | None, until: datetime | float | None, rate: float | None, as_json: bool
) -> None:
    """Pause a job, queue, tenant or ordering key.

    WHAT is job:NAME, queue:NAME, tenant:NAME or key:NAME. Without it, lists the active pauses.

    Workers apply a pause within 5 seconds. Running jobs finish, and new ones wait without using attempts. A paused
    queue is not consumed. Pausing again replaces the reason and end time.
    """
    harness = current_harness()
    if what is None:
        reject_options("--reason", "--until", "--for", "--rate", why="without something to pause, such as job:NAME")
        _list(current_admin().pausing.find(), as_json)
        return
    if reason is None:
        raise click.UsageError("--reason is required.")
    made = current_admin().pausing.pause(*what, reason, until=until, rate=rate)
    warn_if_damaged(what[1])
    if warning := steer.get_pause_warning(harness, *what):
        click.echo(f"Warning: {warning}", err=True)
    if as_json:
        write_json(asdict(made))
    else:
        write_line(f"{made}")


@click.command("resume", epilog=EXIT_CODES)
@click.argument("what", type=Parsed("what", _parse_target))
@click.option("--rate", type=float, default=RATE, show_default=True, help="Held jobs to release per second.")
@click.option("--note", help="The reason, for the audit log.")
@actor_option
@json_option
def resume(what: tuple[What, str], rate: float, note: str | None, as_json: bool) -> None:
    """End a pause and release its jobs."""
    try:
        ended = current_admin().pausing.resume(*what, note, rate=rate)
    except steer.NothingToResume as error:
        reject_damaged([what[1]])
        fail(str(error), NO_MATCH)
    if as_json:
        write_json(asdict(ended))
    else:
        write_line(f"{ended.what} {ended.name} resumed")


def _list(found: list[Pause], as_json: bool) -> None:
    if as_json:
        write_json([asdict(each) for each in found])
    elif found:
        rows = [((format_time(each.since), format_time(each.until), each.what, each.name), str(each)) for each in found]
        write_entries(("since", "until", "what", "name"), rows)
    else:
        write_line("nothing is paused")


@click.command("schedule", epilog=EXIT_CODES)
@click.option("--run", "entry", metavar="NAME", help="Run this entry once, now.")
@click.option("--note", help="The reason, for the audit log.")
@actor_option
@json_option
def schedule(entry: str | None, note: str | None, as_json: bool) -> None:
    """List the beat schedule, or run an entry now.

    It includes the entries of django-celery-beat and RedBeat, and marks those that are overdue.
    """
    current_harness().app.loader.import_default_modules()
    if entry is not None:
        job_id = current_admin().system.run_scheduled(entry, note)
        if as_json:
            write_json({"entry": entry, "job_id": job_id})
        else:
            write_line(f"{entry} runs now: job {job_id}")
        return
    reject_options("--note", why="without --run")
    found = current_admin().system.schedule()
    if as_json:
        write_json([asdict(each) for each in found])
    elif found:
        rows = []
        for each in found:
            overdue = f"; OVERDUE since {format_time(each.overdue_since)}" if each.overdue_since else ""
            overdue += "; paused" if each.is_paused else ""
            outcome = f"; outcome: {each.outcome}" if each.outcome else ""
            times = (format_time(each.last) or "-", format_time(each.next) or "-")
            rows.append(((*times, each.task, each.name), [escape(each.when) + overdue + outcome]))
        write_entries(("last run", "next run", "task", "entry"), rows)
        if any(each.outcome == RECEIVED for each in found):
            write_line(f"A run is {RECEIVED} until it ends, and stays so if its task is not tracked.")
    else:
        write_line("beat's schedule is empty")
