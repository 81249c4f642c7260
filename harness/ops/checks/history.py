"""The check of the run history."""

from collections.abc import Iterable, Iterator

from harness.core.durations import format_duration
from harness.core.task_names import matches
from harness.features.history.identifiers import Identifiers
from harness.features.history.values import StoredRun
from harness.features.tracking.selection import tracked_tasks
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check

#: Seconds of records that an estimate needs.
SHORTEST_SAMPLE = 60.0
#: A typical run's bytes on disk, for an estimate without records.
TYPICAL_RUN = 200
_UNUSABLE = Diagnosis(
    Severity.warning,
    means="Runs are not recorded. Tasks are unaffected.",
    do="Run `celery -A yourapp harness migrate`, and apply the output of `migrate --grants ROLE`.",
)
_NOTHING_TRACKED = Diagnosis(
    Severity.warning, means="Only jobs and tracked tasks are recorded.", do='Pass track=["*"] to Harness().'
)
_FREE_TEXT = Diagnosis(
    Severity.warning,
    means="Masking cannot recognise most secrets and personal data in text.",
    do='Pass history="ids" to Harness(), or choose the tasks to record in full with harness_history_arguments.',
)


@check(
    "`harness_history`, `harness_history_arguments`, `harness_history_ttl`, `harness_history_max_bytes`",
    _UNUSABLE,
    _NOTHING_TRACKED,
    _FREE_TEXT,
    start=AtStartup.skipped,
    part="database",
)
def history(facts: Facts) -> Iterator[Observation]:
    settings = facts.settings
    if not settings.history or facts.server.revision is None:
        return
    if (usage := facts.server.history) is None:
        yield _UNUSABLE, "The table run_batches is missing, or this role may not use it."
        return
    if not tracked_tasks(facts.harness) and all(name.startswith("harness.") for name in facts.harness.jobs()):
        yield _NOTHING_TRACKED, "The history is on, but the app has no jobs and tracks no tasks."
    is_default = settings.history is True and settings.history_arguments is None
    if is_default and (tasks := _find_free_text(facts, facts.server.recent_runs)):
        yield _FREE_TEXT, f"Recent records hold free text from the arguments of {', '.join(tasks)}."
    limit = _format_size(settings.history_max_bytes)
    kept = format_duration(settings.history_ttl)
    if usage.recent_seconds < SHORTEST_SAMPLE or not usage.recent_size:
        runs = f"{settings.history_max_bytes // TYPICAL_RUN:,} typical runs"
        yield NOTE, f"The history takes {_format_size(usage.size)}. It keeps {kept}, up to {limit} or about {runs}."
        return
    per_second = usage.recent_size / usage.recent_seconds
    growth = f"The history takes {_format_size(usage.size)}, and adds {_format_size(per_second * 86_400)} a day."
    if (needed := per_second * settings.history_ttl) <= settings.history_max_bytes:
        yield NOTE, f"{growth} Keeping {kept} takes about {_format_size(needed)}."
    else:
        held = format_duration(settings.history_max_bytes / per_second)
        yield NOTE, f"{growth} Its limit of {limit} holds about {held}. Keeping {kept} takes {_format_size(needed)}."


def _find_free_text(facts: Facts, runs: Iterable[StoredRun]) -> list[str]:
    """Return the tasks that are still recorded in full, and have a run with text that is no identifier."""
    identifiers = Identifiers(facts.settings.history_identifiers)
    tasks = set[str]()
    for run in runs:
        if run.task not in tasks and identifiers.has_free_text(run.arguments or {}):
            tasks.add(run.task)
    return sorted(task for task in tasks if not matches(task, facts.settings.history_no_arguments))


def _format_size(size: float) -> str:
    for unit, scale in (("GB", 1e9), ("MB", 1e6)):
        if size >= scale:
            return f"{size / scale:,.1f} {unit}".replace(".0 ", " ")
    return f"{size / 1000:.0f} kB"
