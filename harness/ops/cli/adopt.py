"""The `adopt` command."""

import textwrap
from collections.abc import Container
from contextlib import suppress
from dataclasses import asdict, replace

import click
from sqlalchemy.exc import DBAPIError

from harness.core.text import with_app
from harness.db.errors import DatabaseUnavailable, SchemaOutdated
from harness.features.tracking.selection import matches, tracked_tasks
from harness.ops.adoption.choices import Choice
from harness.ops.adoption.concerns import BLIND_SPOTS, SEES_EARLIER_COMMITS, SEVERAL_COMMITS, STALE_LOCK
from harness.ops.adoption.observer import database_label
from harness.ops.adoption.profile import Profile
from harness.ops.adoption.report import TaskReport, TaskUsage, build_report, build_report_from_profile, rank
from harness.ops.cli.terminal import (
    EXIT_CODES,
    INDENT,
    NO_MATCH,
    current_admin,
    current_harness,
    echo,
    fail,
    json_option,
    pluralize,
    write_json,
)
from harness.ops.jobs.schedule import read_stored
from harness.runtime import Runtime
from harness.schema.capabilities import GRANT_ADVICE

#: The number of tasks that the summary ranks, and that each of its notes names. With these it fits on two screens.
MAX_RANKED = 8
MAX_NAMED = 3
_LEVELS = {
    "job": "suited to one transaction",
    "non_atomic": "to promote with atomic=False",
    "tracked": "to keep tracked for now",
}
_ANSWERS = {"safe_to_repeat": "If it is safe to repeat:", "not_safe_to_repeat": "If it is not safe to repeat:"}
_QUESTION = "Is the task safe to repeat? Fetching a page usually is. Sending an email or charging a card is not."
_ALTERNATIVE = "If other processes must see its commits at once, or they must survive a failure:"
_SEE_DETAILS = "Before you edit a task, read its change and its warnings: celery -A yourapp harness adopt TASK"
#: The explanation of each suggested option. It is printed once, if any task has that option.
_OPTIONS = {
    "atomic": "atomic=False keeps a task's commits. A rerun repeats them, so review the listed writes for once().",
    "defer_commits": "defer_commits=True makes the task's commit() take effect when the job commits.",
    "effects": 'effects="external" leaves a dead letter after a crash, instead of repeating what the task has done.',
    "retry": "retry=() leaves retries to self.retry() and autoretry_for, as on Celery.",
    "on_expired": 'on_expired="drop" lets a message expire without a dead letter.',
    "validate": "validate=False passes the arguments on unchecked, as on Celery.",
}
STOPS_RECORDING = (
    " # As a job, it stops leaving dead letters for the errors that it logs (track_swallowed). Raise them."
)
#: `Unique` must not get the lock's key: it would merge a backlog of jobs whose other arguments differ into one run.
LOCK_ADVICE = (
    'Replace a lock with lock="name:{argument}", and remove your own. If other code takes it too, keep it, give it a '
    "timeout and raise NotReady while it is held. If the task should skip its run while the lock is held, also add "
    'unique=Unique(while_running="skip"), which drops only jobs with the same arguments. '
    "Import NotReady and Unique from harness. For a lock with a fixed name, leave out :{argument}."
)


@click.command("adopt", epilog=EXIT_CODES)
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@click.option("--all", "show_all", is_flag=True, help="Show every task in full.")
@json_option
def adopt(patterns: tuple[str, ...], show_all: bool, as_json: bool) -> None:
    """Show which tracked tasks to turn into jobs.

    Ranks the tasks that are worth an edit. PATTERN selects tasks by name, such as 'shop.*'. Name a task exactly to see
    the evidence, the change to make, what follows a duplicate or a crash, the writes that need once(), and a test
    that rehearses it. The command changes nothing.
    """
    harness = current_harness()
    harness.app.loader.import_default_modules()
    if not harness.settings.track:
        fail('No tasks are tracked. Use Harness(app, track=["*"]) and let the workers run for a while.')
    profiles, notes = _load(harness)
    reports = _build_reports(harness, profiles, patterns or ("*", "!celery.*"))
    ranked = rank(reports)
    rest = [report for report in reports if not report.reasons]
    swallowing = [report.task for report in reports if report.observed and report.observed.logged_errors]
    notes += _list_notes(harness, reports, swallowing, limit=None if show_all or as_json else MAX_NAMED)
    if as_json:
        found = {"tasks": [asdict(report) for report in reports], "notes": _explain(reports) + notes}
        write_json(found | {"blind_spots": BLIND_SPOTS, "ranked": [it.task for it in ranked], "swallowing": swallowing})
    elif reports:
        shown = {it.task: _drop_fallback(it) for it in ranked + rest if show_all or it.task in patterns}
        _print_ranking(ranked, sum("not_imported" not in report.concerns for report in rest), shown)
        for report in shown.values():
            _print_report(report)
        for note in _explain(list(shown.values())) + notes:
            echo(note)
        echo(f"\n{INDENT}".join(["\nThis report cannot see:", *BLIND_SPOTS]) if shown else _SEE_DETAILS)
    else:
        echo("No tracked task matches.")
    if not reports:
        click.get_current_context().exit(NO_MATCH)


def _build_reports(harness: Runtime, profiles: dict[str, Profile], patterns: tuple[str, ...]) -> list[TaskReport]:
    """Report on the tracked tasks that match, including those that only workers import."""
    alias = harness.adapters.django_alias
    database = database_label(harness.database.url)
    usage = _read_usage(harness)
    reports = {
        task.name: build_report(task, profiles.get(task.name), alias, database, usage.get(task.name))
        for task in tracked_tasks(harness)
        if matches(task.name, patterns)
    }
    for name in profiles.keys() - harness.app.tasks.keys():
        if matches(name, patterns) and matches(name, harness.settings.track):
            reports[name] = build_report_from_profile(name, profiles[name], alias, database)
    return [_protect(harness, reports[name]) for name in sorted(reports)]


def _read_usage(harness: Runtime) -> dict[str, TaskUsage]:
    """Return by task what the dead letters and beat's schedule show. What cannot be read is left out."""
    crashes: dict[str, int] = {}
    with suppress(DatabaseUnavailable, SchemaOutdated, DBAPIError):
        crashes = current_admin(import_tasks=False).system.count_crashes()
    periodic = {entry.get("task") for entry in (harness.app.conf.beat_schedule or {}).values()}
    with suppress(Exception):  # the scheduler's own store may be unavailable
        periodic |= {entry.task for entry in read_stored(harness.app).values()}
    return {task: TaskUsage(crashes.get(task, 0), task in periodic) for task in (*crashes, *periodic)}


def _protect(harness: Runtime, report: TaskReport) -> TaskReport:
    """Add a warning to the change of a task whose logged errors a job would no longer record."""
    if report.choices and matches(report.task, harness.settings.track_swallowed):
        choices = [replace(choice, change=[*choice.change, STOPS_RECORDING]) for choice in report.choices]
        return replace(report, change=[*report.change, STOPS_RECORDING] if report.change else [], choices=choices)
    return report


def _load(harness: Runtime) -> tuple[dict[str, Profile], list[str]]:
    """Return the profiles, and notes that apply to all tasks."""
    try:
        stored = current_admin(import_tasks=False).system.task_profiles()
    except SchemaOutdated:
        return {}, [with_app("Nothing is observed until the tables are up to date: celery -A yourapp harness migrate")]
    except DatabaseUnavailable:
        return {}, ["PostgreSQL is unavailable, so this report is based on the source alone."]
    if stored is None:
        return {}, [with_app(f"This database role may not use the tables of tracked tasks. {GRANT_ADVICE}")]
    profiles = {task: Profile().add(values) for task, values in stored.items()}
    return profiles, [] if harness.settings.track_observe else ["No runs are observed: harness_track_observe is off."]


def _list_notes(harness: Runtime, reports: list[TaskReport], swallowing: list[str], limit: int | None) -> list[str]:
    """Return the findings that concern unranked tasks too. Each names up to `limit` tasks."""
    unrecorded = [task for task in swallowing if not matches(task, harness.settings.track_swallowed)]
    unknown = [report.task for report in reports if "not_imported" in report.concerns]
    committing = [report.task for report in reports if SEES_EARLIER_COMMITS in report.warnings]
    notes = []
    if unrecorded:
        names = _name_tasks([repr(task) for task in unrecorded], limit)
        notes.append(
            f"Some tasks logged an exception and returned. For dead letters, add them to track_swallowed: [{names}]"
        )
    if unknown:
        notes.append(f"Only the profiles of these tasks were read: {_name_tasks(unknown, limit)}.")
    if committing:
        notes.append(f"For {_name_tasks(committing, limit)}: {SEVERAL_COMMITS} {SEES_EARLIER_COMMITS}")
    return notes


def _name_tasks(tasks: list[str], limit: int | None) -> str:
    named = tasks[:limit]
    return ", ".join(named) + ("" if named == tasks else f" and {len(tasks) - len(named):,} more")


def _explain(reports: list[TaskReport]) -> list[str]:
    """Return what a reader needs to apply these reports."""
    options = {name for report in reports for each in report.choices for name in report.options | each.options}
    notes = [text for name, text in _OPTIONS.items() if name in options]
    if any("own_lock" in report.gains or any(STALE_LOCK in text for text in report.warnings) for report in reports):
        notes.append(LOCK_ADVICE)
    promoted = [report for report in reports if report.choices]
    if any(
        STOPS_RECORDING in it.choices[0].change
        or "swallowed_error" in it.concerns
        or (it.observed or Profile()).logged_errors
        for it in promoted
    ):
        notes.append("track_swallowed does not apply to jobs. Let a job raise its error after it has logged it.")
    if any(each.call for report in reports for each in report.once):
        notes.append("In the calls of once(), `harness` is your Harness object. Import it from your app's module.")
    if any("connections[" in (each.call or "") for report in reports for each in report.once):
        notes.append(
            "Import `connections` from django.db. Leave once() out unless that alias connects to the database that has "
            "the harness's tables."
        )
    if promoted:
        check = "Before you deploy, run this. With a job, workers may refuse to start if it reports a fault: "
        notes.append(with_app(f"{check}celery -A yourapp harness check"))
    return notes


def _drop_fallback(report: TaskReport) -> TaskReport:
    """Leave out the case against one transaction where it is offered, and `once()` unless another choice needs it."""
    if report.level == "job" or not report.is_offered_one_transaction:
        return report
    report = replace(report, level="job", options={}, concerns={})
    if len(report.choices) > 1 or (report.observed and report.observed.has_several_commits):
        return report
    return replace(report, external_reason="", once=[])


def _print_ranking(ranked: list[TaskReport], others: int, shown: Container[str]) -> None:
    """Print the first tasks with their main gain, and those that are `shown` in full with every gain."""
    if ranked:
        echo(f"{pluralize(len(ranked), 'task')} worth an edit:")
    for number, report in enumerate(ranked, 1):
        if number <= MAX_RANKED or report.task in shown:
            gains = list(report.reasons.values())
            echo(f"{number:>2}. {report.task}")
            echo(textwrap.indent("\n".join(gains) if report.task in shown else gains[0], INDENT))
    if more := sum(report.task not in shown for report in ranked[MAX_RANKED:]):
        echo(f"--all shows {more:,} more, with less to gain.")
    if others:
        echo(f"{pluralize(others, 'other task' if ranked else 'task')} can stay tracked. --all shows every task.")
    echo()


def _print_report(report: TaskReport) -> None:
    first_hints = {hint.kind: hint for hint in reversed(report.source)}
    is_blocked = report.level == "tracked" and "several_commits" not in report.concerns
    once = [line for it in report.once for line in (f"{it.location}: {', '.join(it.statements)}", f"  {it.advice}")]
    has_several_commits = report.observed is not None and report.observed.has_several_commits
    if once and report.is_offered_one_transaction and not has_several_commits:
        once.insert(0, "Only with atomic=False:")
    sections = {
        "observed": _describe(report.observed) if report.observed else ["no runs"],
        "source": [f"{kind.replace('_', ' ')}: {it.code} at {it.location}" for kind, it in sorted(first_hints.items())],
        "first" if is_blocked else "because": list(report.concerns.values()),
        "external": [report.external_reason] if report.external_reason else [],
        "warning": report.warnings,
        "change": _describe_choices(report.choices),
        "commits" if has_several_commits else "once": once,
        "rehearse": report.rehearsal,
    }
    verdict = _LEVELS[report.level] if report.reasons or report.level == "tracked" else "can stay tracked"
    echo(f"{report.task} ({report.location or 'no source'}): {verdict}")
    for title, lines in sections.items():
        for number, line in enumerate(lines):
            echo(f"{INDENT}{'' if number else title:<10}{line}".rstrip())
    echo()


def _describe_choices(choices: list[Choice]) -> list[str]:
    if len(choices) == 1:
        return [*choices[0].change, *choices[0].outcomes.values()]
    if choices and choices[0].name == "one_transaction":
        alternatives = [f"  {line}" for line in _describe_choices(choices[1:])]
        return [*_describe_choices(choices[:1]), _ALTERNATIVE, *alternatives]
    lines = [_QUESTION] if choices else []
    for choice in choices:
        lines += [_ANSWERS[choice.name], *(f"  {line}" for line in _describe_choices([choice]))]
    return lines


def _describe(profile: Profile) -> list[str]:
    runs = max(profile.runs, 1)  # a busy worker may drop the counts of a long profile
    lines = [
        f"{pluralize(runs, 'run')}, {profile.seconds / runs:,.2f} s on average, {profile.max_seconds:,.2f} s at most",
        f"commits per run: {profile.commits / runs:,.1f} on average, {profile.max_commits:,} at most in this version",
    ]
    if profile.failures:
        lines.append(
            f"{pluralize(profile.failures, 'failure')}, {profile.failures_after_commit} after committing a write"
        )
    if profile.logged_errors:
        lines.append(f"{pluralize(profile.logged_errors, 'run')} logged an exception and returned")
    if profile.sends:
        lines.append(f"sends per run: {profile.sends / runs:,.1f} ({', '.join(profile.sent_tasks)})")
    if profile.databases:
        lines.append(f"databases: {', '.join(profile.databases)}")
    return lines + [f"{kind.replace('_', ' ')}: at {places[0]}" for kind, places in sorted(profile.effects.items())]
