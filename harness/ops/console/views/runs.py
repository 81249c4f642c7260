"""The list of recorded runs, with its search."""

from functools import partial
from typing import Any

from harness.features.history.search import SearchRejected
from harness.features.history.values import RunFilter
from harness.ops.access.identity import Permission
from harness.ops.console.format import format_cursor, parse_cursor
from harness.ops.console.view import ROWS, Rendering, View
from harness.ops.console.views.job_list import FINISHED, build_tabs
from harness.ops.console.views.letters import pick
from harness.ops.jobs.runs import (
    HISTORY_OFF,
    MAY_HAVE_RUN,
    NO_RECORD,
    SEARCH_SYNTAX,
    RunRecord,
    explain_unrecorded,
    explain_withheld,
)
from harness.ops.request import read_past_time
from harness.schema.tables import PageCursor
from harness.worker.reporting.queues import get_queue_names
from harness.worker.reporting.runs import RunOutcome

FILTERS = ("q", "task", "queue", "worker", "outcome", "tenant", "since", "until")
PERIODS = (("", "Any time"), ("15m", "Last 15 minutes"), ("1h", "Last hour"), ("1d", "Last 24 hours"))


def search_runs(view: View, words: str, batches: tuple[PageCursor, ...] | None = None) -> dict[str, Any]:
    """Return what the search page needs to list the runs that match `words`."""
    found, rejection = _find_page(view, RunFilter(words=words, batches=batches))
    return {"runs": found[:ROWS], "has_more_runs": len(found) > ROWS, "rejection": rejection}


def _find_page(view: View, which: RunFilter, before: PageCursor | None = None) -> tuple[list[RunRecord], str]:
    """Return a page of runs and one more, or the reason why the search was rejected."""
    try:
        return view.reader.runs.find(which, limit=ROWS + 1, before=before), ""
    except SearchRejected as error:
        return [], str(error)


def list_runs(view: View) -> Rendering:
    """List finished runs, newest first."""
    before = parse_cursor(view.query.get("before") or None, "before")
    which = _build_filter(view)
    found, rejection = _find_page(view, which, before)
    shown = found[:ROWS]
    words = view.query.get("q", "")
    model = {
        "tabs": build_tabs(view, FINISHED),
        "runs": shown,
        "rejection": rejection,
        "syntax": f"{SEARCH_SYNTAX} {explain_unrecorded(view.reader.harness.settings)}" if which.words else "",
        "why": (explain_withheld(view.reader.harness, which.words) if which.words and not shown else "")
        or MAY_HAVE_RUN,
        "filtered": any(view.query.get(name) for name in FILTERS),
        "absence": _explain_absence(view),
        "is_off": not view.reader.harness.settings.history,
        "coverage": view.reader.runs.get_coverage(),
        "first": view.link(before=None) if before else "",
        "older": view.link(before=format_cursor(shown[-1].cursor)) if len(found) > ROWS else "",
        "kept": {name: view.query[name] for name in ("tenant", "until") if view.query.get(name)},
        "search": {"name": "q", "value": words, "text": "ID or argument" if view.may("view_payload") else "ID"},
        "picks": _build_picks(view, shown),
    }
    return Rendering("runs.html", model, "jobs", is_live=False)  # every refresh would repeat the search


def _explain_absence(view: View) -> str:
    return NO_RECORD if view.reader.harness.settings.history else HISTORY_OFF


def _build_filter(view: View) -> RunFilter:
    given: dict[str, Any] = {name: view.query.get(name) or None for name in ("task", "queue", "worker", "tenant")}
    for name in ("since", "until"):
        if text := view.query.get(name):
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
