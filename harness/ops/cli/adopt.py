"""The `adopt` command."""

from collections import Counter
from dataclasses import asdict

import click

from harness.core.text import with_app
from harness.db.errors import DatabaseUnavailable, SchemaOutdated
from harness.features.tracking.concerns import BLIND_SPOTS
from harness.features.tracking.profile import Profile
from harness.features.tracking.report import TaskReport, build_report
from harness.features.tracking.selection import matches, tracked_tasks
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
from harness.runtime import Runtime
from harness.schema.capabilities import GRANT_ADVICE

_LEVELS = {
    "job": "suited to one transaction",
    "non_atomic": "to promote with atomic=False",
    "tracked": "to keep tracked for now",
}
#: What the report's options preserve. Each is explained once, if any task has it.
_OPTIONS = {
    "atomic": "atomic=False keeps a task's commits. A rerun repeats them, so guard the listed writes with once().",
    "effects": 'effects="external" leaves a dead letter after a crash, where Celery would not have run the task again.',
    "retry": "retry=() leaves retries to self.retry() and autoretry_for, as on Celery.",
    "on_expired": 'on_expired="drop" lets a message expire without a dead letter.',
    "validate": "validate=False passes the arguments on unchecked, as on Celery.",
}


@click.command("adopt", epilog=EXIT_CODES)
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@json_option
def adopt(patterns: tuple[str, ...], as_json: bool) -> None:
    """Show how to turn each tracked task into a job.

    Lists what workers observed, what the source suggests, the change to make and the writes that need once(). One
    transaction is recommended only on evidence, and atomic=False otherwise. PATTERN selects tasks by name, such as
    'shop.*'. The command changes nothing.
    """
    harness = current_harness()
    harness.app.loader.import_default_modules()
    if not harness.settings.track:
        fail('No tasks are tracked. Use Harness(app, track=["*"]) and let the workers run for a while.')
    tasks = [task for task in tracked_tasks(harness) if matches(task.name, patterns or ("*", "!celery.*"))]
    profiles, notes = _load(harness)
    reports = [build_report(task, profiles.get(task.name), harness.adapters.django_alias) for task in tasks]
    notes[:0] = [text for name, text in _OPTIONS.items() if any(name in report.options for report in reports)]
    if as_json:
        write_json({"tasks": [asdict(report) for report in reports], "notes": notes, "blind_spots": BLIND_SPOTS})
    elif reports:
        for report in reports:
            _print_report(report)
        counts = Counter[str](report.level for report in reports)
        summary = ", ".join(f"{counts[level]} {label}" for level, label in _LEVELS.items() if counts[level])
        echo("\n".join([f"{pluralize(len(reports), 'tracked task')}: {summary}.", *notes]))
        echo(f"\n{INDENT}".join(["\nThis report cannot see:", *BLIND_SPOTS]))
    else:
        echo("No tracked task matches.")
    if not reports:
        click.get_current_context().exit(NO_MATCH)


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


def _print_report(report: TaskReport) -> None:
    first_hints = {hint.kind: hint for hint in reversed(report.source)}
    sections = {
        "observed": _describe(report.observed) if report.observed else ["no runs"],
        "source": [f"{kind.replace('_', ' ')}: {it.code} at {it.location}" for kind, it in sorted(first_hints.items())],
        "first" if report.level == "tracked" else "because": list(report.concerns.values()),
        "change": report.change,
        "once": [
            line for it in report.once for line in (f"{it.location}: {', '.join(it.statements)}", f"  {it.advice}")
        ],
    }
    echo(f"{report.task} ({report.location or 'no source'}): {_LEVELS[report.level]}")
    for title, lines in sections.items():
        for number, line in enumerate(lines):
            echo(f"{INDENT}{'' if number else title:<10}{line}")
    echo()


def _describe(profile: Profile) -> list[str]:
    runs = max(profile.runs, 1)  # a busy worker may drop the counts of a long profile
    lines = [
        f"{pluralize(runs, 'run')}, {profile.seconds / runs:,.2f} s on average, {profile.max_seconds:,.2f} s at most",
        f"commits per run: {profile.commits / runs:,.1f} on average, {profile.max_commits:,} at most",
    ]
    if profile.failures:
        lines.append(
            f"{pluralize(profile.failures, 'failure')}, {profile.failures_after_commit} after committing a write"
        )
    if profile.sends:
        lines.append(f"sends per run: {profile.sends / runs:,.1f} ({', '.join(profile.sent_tasks)})")
    if profile.databases:
        lines.append(f"databases: {', '.join(profile.databases)}")
    return lines + [f"{kind.replace('_', ' ')}: at {places[0]}" for kind, places in sorted(profile.effects.items())]
