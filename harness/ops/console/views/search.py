"""The search for IDs and arguments, the page that says that it has found nothing, and the list of recorded runs."""

from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from harness.core.durations import format_duration
from harness.features.history.search import SearchRejected
from harness.features.history.values import INDEXED_PREFIX, RunFilter
from harness.ops.access.identity import Permission
from harness.ops.console.format import format_cursor, parse_cursor
from harness.ops.console.view import ROWS, Rendering, View
from harness.ops.console.views.job_list import FINISHED, build_tabs
from harness.ops.console.views.letters import build_rows, pick
from harness.ops.console.views.waits import describe_waiting
from harness.ops.jobs.lookup import TaskLookup
from harness.ops.jobs.runs import (
    HISTORY_OFF,
    MAY_HAVE_RUN,
    NO_RECORD,
    SEARCH_SYNTAX,
    RunRecord,
    explain_unrecorded,
    explain_withheld,
)
from harness.ops.jobs.unfinished import UnfinishedTask
from harness.ops.request import read_past_time
from harness.schema.tables import PageCursor
from harness.settings import Settings
from harness.worker.reporting.queues import get_queue_names
from harness.worker.reporting.runs import RunOutcome

RUN_FILTERS = ("q", "task", "queue", "worker", "outcome", "tenant", "since", "until")
PERIODS = (("", "Any time"), ("15m", "Last 15 minutes"), ("1h", "Last hour"), ("1d", "Last 24 hours"))


@dataclass(frozen=True, slots=True)
class Results:
    """Search results. `unseen` describes the omitted rows, and `rejection` why the history refused the search.

    `older` is the address of a search that includes the older waiting tasks, if this one has left some out.
    """

    words: str
    waiting: list[dict[str, Any]] = field(default_factory=list)
    unfinished: list[UnfinishedTask] = field(default_factory=list)
    letters: list[dict[str, Any]] = field(default_factory=list)
    runs: list[RunRecord] = field(default_factory=list)
    has_more_runs: bool = False
    skips_runs: bool = False
    is_cut: bool = False
    unseen: str = ""
    older: str = ""
    rejection: str = ""

    @property
    def has_matches(self) -> bool:
        return bool(self.waiting or self.unfinished or self.letters or self.runs)


def find_results(view: View, lookup: TaskLookup, words: str, batches: tuple[PageCursor, ...] | None = None) -> Results:
    """Search everything that the user may read."""
    if not view.may("view_payload"):
        return Results(words)
    is_thorough = view.do == "search-all" and not view.is_refresh
    letters, waiting, left_out = view.reader.jobs.search(words, limit=ROWS, thorough=is_thorough)
    reader = lookup.unfinished
    reported = reader.search(words)
    # A worker knows more about a task than the row that it has been sent.
    in_workers = {(task.job_id, task.task) for task in reported if task.worker and not task.last_reported_at}
    waiting = [row for row in waiting if (row["job_id"], row["task"]) not in in_workers]
    stored = {(row["job_id"], row["task"]) for row in waiting}
    unfinished = [task for task in reported if (task.job_id, task.task) not in stored]
    reader.audit(unfinished[:ROWS])
    unseen = "; ".join(filter(None, [left_out, *reader.list_unseen()]))
    prefixed = sum(str(each).startswith(words) for each in [*dict(stored), *(row.job_id for row in letters)])
    results = Results(
        words,
        [describe_waiting(row) for row in waiting],
        unfinished[:ROWS],
        build_rows(view, letters, by_error=False),
        # The history has no index for so short a prefix, and the page is full without it.
        skips_runs=len(words) < INDEXED_PREFIX and prefixed >= ROWS,
        # Hidden jobs can use up the search, and saying so only then would disclose them.
        is_cut=max(len(letters), len(waiting), len(unfinished)) >= ROWS or not view.reader.sees_everything,
        unseen=unseen and f"Not searched: {unseen}.",
        older=view.link(do="search-all") if left_out and not is_thorough else "",
    )
    if lookup.has_history and not results.skips_runs:
        runs, rejection = _find_runs(view, RunFilter(words=words, batches=batches))
        return replace(results, runs=runs[:ROWS], has_more_runs=len(runs) > ROWS, rejection=rejection)
    return results


def find_namesakes(view: View, lookup: TaskLookup, job_id: str) -> Results | None:
    """Return the tasks that have an ID as their argument, or None if there are known to be none."""
    results = find_results(view, lookup, job_id)
    others = replace(
        results,
        waiting=[row for row in results.waiting if not row["job_id"].startswith(job_id)],
        unfinished=[task for task in results.unfinished if not str(task.job_id).startswith(job_id)],
        letters=[row for row in results.letters if not row["job_id"].startswith(job_id)],
        runs=[run for run in results.runs if not str(run.job_id).startswith(job_id)],
    )
    return others if others.has_matches or others.older else None


def search(view: View, lookup: TaskLookup, words: str, batches: tuple[PageCursor, ...] | None) -> Rendering:
    """Show the results for words that are not an ID."""
    results = find_results(view, lookup, words, batches)
    if results.has_matches or results.rejection:
        return Rendering("search.html", {"results": results}, is_live=False)
    model = {
        "words": words,
        "unseen": results.unseen,
        "older": results.older,
        "recorded": _explain_records(view.reader.harness.settings) if view.do == "rules" else {},
        "why": _explain_absence(view, words, results.unseen),
    }
    return Rendering("no_record.html", model, status=404, is_live=False)


def _explain_absence(view: View, words: str, unseen: str) -> str:
    """Give the likeliest reason why a search has found nothing."""
    harness = view.reader.harness
    if not view.may("view_payload"):
        return "Without the permission view_payload, you can search only by a whole ID."
    if not harness.settings.history:
        return 'This does not mean that nothing ran. A success leaves no record unless you set history="ids".'
    return explain_withheld(harness, words) or unseen or MAY_HAVE_RUN


def _explain_records(settings: Settings) -> dict[str, str]:
    """Say what is and is not recorded."""
    tracked = "Recorded while they run, and if they fail. A success leaves no record, unless you set harness_history."
    if settings.history:
        tracked = f"{NO_RECORD} Records are kept for up to {format_duration(settings.history_ttl)}."
        tracked = f"{tracked} {SEARCH_SYNTAX} {explain_unrecorded(settings)}".rstrip()
    return {
        "Tracked tasks": tracked,
        "Jobs": f"A success is remembered by its ID for {format_duration(settings.processed_ttl)}, unless the job sets "
        "remember=. Only a job is deduplicated when it is sent again under the same ID.",
        "Other tasks": "A task that is neither a job nor tracked leaves no record of its run.",
        "Not yet started": "A message may have no record while it waits in the broker, or in a worker that holds many.",
    }


# -- recorded runs -----------------------------------------------------------------------------------------------------


def _find_runs(view: View, which: RunFilter, before: PageCursor | None = None) -> tuple[list[RunRecord], str]:
    """Return a page of runs and one more, or the reason why the search was rejected."""
    try:
        return view.reader.runs.find(which, limit=ROWS + 1, before=before), ""
    except SearchRejected as error:
        return [], str(error)


def list_runs(view: View) -> Rendering:
    """List finished runs, newest first."""
    before = parse_cursor(view.query.get("before") or None, "before")
    which = _build_filter(view)
    found, rejection = _find_runs(view, which, before)
    shown = found[:ROWS]
    words = view.query.get("q", "")
    withheld = explain_withheld(view.reader.harness, which.words) if which.words and not shown else ""
    model = {
        "tabs": build_tabs(view, FINISHED),
        "runs": shown,
        "rejection": rejection,
        "syntax": f"{SEARCH_SYNTAX} {explain_unrecorded(view.reader.harness.settings)}" if which.words else "",
        "why": withheld or MAY_HAVE_RUN,
        "filtered": bool(view.filters(*RUN_FILTERS)),
        "absence": NO_RECORD if view.reader.harness.settings.history else HISTORY_OFF,
        "is_off": not view.reader.harness.settings.history,
        "coverage": view.reader.runs.get_coverage(),
        "first": view.link(before=None) if before else "",
        "older": view.link(before=format_cursor(shown[-1].cursor)) if len(found) > ROWS else "",
        "kept": view.filters("tenant", "until"),
        "search": {"name": "q", "value": words, "text": "ID or argument" if view.may("view_payload") else "ID"},
        "picks": _build_picks(view, shown),
    }
    return Rendering("runs.html", model, "jobs", is_live=False)  # every refresh would repeat the search


def _build_filter(view: View) -> RunFilter:
    given: dict[str, Any] = view.filters("task", "queue", "worker", "tenant")
    for name, text in view.filters("since", "until").items():
        given[name] = read_past_time(text, name, view.clock.now, view.clock.zone)
    searched = "words" if view.reader.identity.may(Permission.view_payload) else "job_id"
    given[searched] = view.query.get("q", "").strip() or None
    return RunFilter(outcome=view.choice("outcome", RunOutcome), **given)


def _build_picks(view: View, shown: list[RunRecord]) -> list[dict[str, Any]]:
    harness = view.reader.harness
    queues = view.reader.cached(partial(get_queue_names, harness), "queue names", grace=3600.0)
    choices = {
        "task": {name for name in harness.app.tasks if not name.startswith(("celery.", "harness."))},
        "queue": {*queues, *(run.queue for run in shown)},
        "worker": {run.worker for run in shown} | {worker["name"] for worker in view.reader.system.workers()},
    }
    picks = [
        pick(view, name, name.capitalize(), [("", f"All {name}s"), *((each, each) for each in sorted(values))])
        for name, values in choices.items()
    ]
    outcomes = [("", "Any outcome"), *((str(each), each.capitalize()) for each in RunOutcome)]
    return [*picks, pick(view, "outcome", "Outcome", outcomes), pick(view, "since", "Time", list(PERIODS))]
