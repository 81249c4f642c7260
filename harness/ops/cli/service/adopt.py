"""The `adopt` command."""

import textwrap
from dataclasses import asdict

import click

from harness.core.task_names import matches
from harness.core.text import with_app
from harness.ops.cli.options import json_option
from harness.ops.cli.output import INDENT, echo, pluralize, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, current_harness, exit_with, fail
from harness.runtime import Runtime
lazy from harness.features.tracking.selection import tracked_tasks
lazy from harness.ops.adoption.profile import Profile
lazy from harness.ops.adoption.report import KEEP, WAIT, TaskReport, build_report, rank
lazy from harness.ops.jobs.schedule import read_stored
lazy from harness.schema.capabilities import GRANT_ADVICE

_EFFECTS = {
    "network": "calls the network",
    "subprocess": "starts a process",
    "concurrency": "uses threads",
    "cache": "uses a cache or Redis",
    "file": "changes files",
    "lock": "locks a file",
    "coroutine": "runs a coroutine",
    "on_commit": "uses on_commit",
    "transaction_control": "controls its transaction",
}
_BLIND_SPOTS = (
    "Branches that no observed run took, such as a retry. Busy tasks are sampled.",
    "Statements that bypass Django and SQLAlchemy or run in another thread, and writes inside SQL functions.",
    "Network calls and files of C extensions, such as gRPC.",
    "Whether a unique key or a check already keeps a second run from writing again.",
    "Whether senders reuse a task ID. A job would skip the later sends.",
    "Whether other processes rely on seeing a task's writes before it ends.",
)
_SEE_DETAILS = (
    "This report knows only the runs that were observed, so rehearse a task before you deploy its change.\n"
    "For its details and a rehearsal to paste: celery -A yourapp harness adopt TASK"
)


@click.command("adopt", epilog=EXIT_CODES)
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@click.option("--all", "show_all", is_flag=True, help="Show every task in full.")
@json_option
def adopt(patterns: tuple[str, ...], show_all: bool, as_json: bool) -> None:
    """Show what tracked tasks do, and each one's next step.

    Ranks the tasks that were seen to write or call out. PATTERN selects tasks by name, such as 'shop.*'. Name a task
    exactly to see all that was observed, and a test that rehearses it. The command changes nothing.
    """
    harness = current_harness()
    harness.app.loader.import_default_modules()
    if not harness.settings.track:
        fail('No tasks are tracked. Use Harness(app, track=["*"]) and let the workers run for a while.')
    reports, notes = _build_reports(harness, patterns or ("*", "!celery.*"))
    swallowing = [report.task for report in reports if report.observed and report.observed.logged_errors]
    notes += _list_notes(harness, reports, swallowing)
    if as_json:
        write_json(
            {
                "tasks": [asdict(report) | {"repeats": report.repeats} for report in reports],
                "ranked": [report.task for report in rank(reports)],
                "unobserved": [report.task for report in reports if report.step is WAIT],
                "swallowing": swallowing,
                "notes": notes,
                "blind_spots": _BLIND_SPOTS,
            }
        )
    elif reports:
        _print(reports, [report for report in reports if show_all or report.task in patterns], notes)
    else:
        echo("No tracked task matches.")
    if not reports:
        exit_with(NO_MATCH)


def _build_reports(harness: Runtime, patterns: tuple[str, ...]) -> tuple[list[TaskReport], list[str]]:
    """Report on the tracked tasks that match, including those that only workers import. Also return any notes."""
    system = current_admin(import_tasks=False).system
    stored = system.task_profiles()
    if stored is None:
        fail(with_app(f"This database role may not use the tables of tracked tasks. {GRANT_ADVICE}"))
    profiles = {name: Profile().add(values) for name, values in stored.items()}
    crashes = system.count_crashes()
    tasks = {task.name: task for task in tracked_tasks(harness)}  # finalizes the app, which may add beat entries
    unimported = {name for name in profiles.keys() - harness.app.tasks.keys() if matches(name, harness.settings.track)}

    notes = []
    periodic = {entry.get("task") for entry in (harness.app.conf.beat_schedule or {}).values()}
    try:
        periodic |= {entry.task for entry in read_stored(harness.app).values()}
    except Exception as error:  # the scheduler's own store may be unavailable
        notes.append(f"Beat's stored schedule could not be read ({type(error).__name__}). A periodic job needs lock=.")

    reports = [
        build_report(
            name,
            tasks.get(name),
            profiles.get(name),
            lost_runs=crashes.get(name, 0),
            is_periodic=name in periodic,
            django_alias=harness.adapters.django_alias,
        )
        for name in sorted(tasks.keys() | unimported)
        if matches(name, patterns)
    ]
    return reports, notes


def _list_notes(harness: Runtime, reports: list[TaskReport], swallowing: list[str]) -> list[str]:
    notes = []
    if not harness.settings.track_observe:
        notes.append("No runs are observed: harness_track_observe is off.")
    if unrecorded := [task for task in swallowing if not matches(task, harness.settings.track_swallowed)]:
        notes.append(
            f"Some tasks logged an exception and returned. For dead letters, add them to track_swallowed: {unrecorded}"
        )
    if unknown := [report.task for report in reports if report.celery is None]:
        notes.append(
            f"Only workers know these tasks, so their options were not read: {', '.join(unknown)}. "
            "Unless one was removed, add its module to the `imports` setting."
        )
    return notes


def _print(reports: list[TaskReport], shown: list[TaskReport], notes: list[str]) -> None:
    """Print every task in short, those that are `shown` in full, and then the explanation of their steps."""
    ranked = rank(reports)
    if ranked:
        echo("Seen to write or call out, with those that can repeat first:")
    for number, report in enumerate(ranked, 1):
        write_line(f"{number:>2}. {report.task}")
        write_line(f"{INDENT}{'; '.join(_summarize(report))}")
        write_line(f"{INDENT}next ({report.step.name}): {report.step.action}")
    _print_names("Not seen to write or call out, so leave them tracked:", [it for it in reports if it.step is KEEP])
    _print_names("Not seen to succeed, so let them run or rehearse them:", [it for it in reports if it.step is WAIT])
    for report in shown:
        _print_report(report)
    for step in {report.step.name: report.step for report in ranked + shown}.values():
        echo("\n" + textwrap.fill(f"{step.name}: {step.explanation}", 100, subsequent_indent=INDENT))
        if step.page:
            echo(f'{INDENT}See "{step.page}" in the manual.')
    echo()
    for note in notes:
        write_line(note)
    echo(f"\n{INDENT}".join(["This report cannot see:", *_BLIND_SPOTS]) if shown else _SEE_DETAILS)


def _print_names(title: str, reports: list[TaskReport]) -> None:
    if reports:
        echo(f"\n{title}")
    for report in reports:
        lost = f" ({pluralize(report.lost_runs, 'lost run')})" if report.lost_runs else ""
        write_line(f"{INDENT}{report.task}{lost}")


def _summarize(report: TaskReport) -> list[str]:
    """Return the facts that decide a task's rank and step."""
    observed = report.observed or Profile()
    facts = [pluralize(observed.runs, "run")]
    if report.lost_runs:
        facts.append(pluralize(report.lost_runs, "lost run"))
    if observed.commits:
        facts.append(", ".join(observed.writes) or "writes")
    facts += [text for kind, text in _EFFECTS.items() if kind in observed.effects]
    if observed.failures_after_commit:
        facts.append("has failed after a commit")
    if observed.sends:
        facts.append("sends tasks")
    if report.repeats:
        facts.append(f"can repeat through {', '.join(report.repeats)}")
    return facts


def _print_report(report: TaskReport) -> None:
    sections = {
        "observed": _describe_runs(report.observed) if report.observed else ["no finished run"],
        "lost": [pluralize(report.lost_runs, "crashed dead letter")] if report.lost_runs else [],
        "celery": _describe_options(report),
        "next": [f"({report.step.name}) {report.step.action}"],
        "rehearse": report.rehearsal,
    }
    echo()
    write_line(report.task)
    for title, lines in sections.items():
        for number, line in enumerate(lines):
            write_line(f"{INDENT}{'' if number else title:<10}{line}".rstrip())


def _describe_options(report: TaskReport) -> list[str]:
    lines = ["unknown options"]
    if options := report.celery:
        errors = ", ".join(options.autoretry_for)
        lines = [f"acks_late={options.acks_late}, autoretry_for=({errors}), max_retries={options.max_retries}"]
    if report.is_periodic:
        lines.append("in the beat schedule")
    return lines


def _describe_runs(profile: Profile) -> list[str]:
    runs = max(profile.runs, 1)  # a busy worker may drop the counts of a long profile
    lines = [
        f"{pluralize(runs, 'run')}, {profile.seconds / runs:,.2f} s on average, {profile.max_seconds:,.2f} s at most",
        f"{pluralize(profile.commits, 'commit')}, at most {profile.max_commits:,} in one run",
    ]
    names = {
        "writes": profile.writes,
        "databases": profile.databases,
        "sends": profile.sent_tasks,
        "pools": profile.pools,
    }
    lines += [f"{title}: {', '.join(found)}" for title, found in names.items() if found]
    lines += [f"{text} at {profile.effects[kind][0]}" for kind, text in _EFFECTS.items() if kind in profile.effects]
    counts = {
        "failed": profile.failures,
        "failed after committing a write": profile.failures_after_commit,
        "retried": profile.retries,
        "raised Ignore": profile.ignored,
        "logged an exception and returned": profile.logged_errors,
        "returned after a failed statement": profile.swallowed_errors,
        "took an advisory lock": profile.advisory_locks,
        "had an expiry time": profile.expiring,
    }
    return lines + [f"{pluralize(count, 'run')} {text}" for text, count in counts.items() if count]
