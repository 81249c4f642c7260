"""The pages of the run history: the list with its search, and the runs of one ID."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from harness.core.durations import clamp_time, format_seconds, parse_duration, parse_time, reject_months
from harness.core.errors import UsageError
from harness.features.history.search import SearchRejected
from harness.features.history.values import RunFilter
from harness.ops.access.identity import Permission
from harness.ops.console.format import format_cursor, in_one_line, parse_cursor
from harness.ops.console.letters import pick
from harness.ops.console.timeline import build_timeline
from harness.ops.console.view import ROWS, Rendering, View
from harness.ops.jobs.runs import (
    HISTORY_OFF,
    MAX_RUNS,
    NO_RECORD,
    SEARCH_SYNTAX,
    RunRecord,
    explain_arguments,
    explain_unrecorded,
)
from harness.schema.tables import PageCursor
from harness.store.dead_letters import Filter
from harness.worker.queues import get_queue_names
from harness.worker.runs import RunOutcome

FILTERS = ("q", "task", "queue", "worker", "outcome", "tenant", "since", "until")
PERIODS = (("", "Any time"), ("15m", "Last 15 minutes"), ("1h", "Last hour"), ("1d", "Last 24 hours"))
COLOURS = {"completed": "green", "failed": "red", "swallowed": "red", "retried": "amber", "requeued": "amber"}
#: The heading for the newest run of an ID.
_HEADINGS = {
    "swallowed": "{} logged an exception and returned",
    "retried": "{} was to be retried",
    "postponed": "{} was not ready",
    "requeued": "{} went back to its queue",
    "ignored": "{} raised Ignore",
    "revoked": "{} was revoked",
}
#: Every refresh would repeat a search, so these pages have no live stream.
_COMMON = {"live": "", "colours": COLOURS, "seconds": format_seconds, "in_one_line": in_one_line}


def runs(view: View) -> Rendering:
    """List runs, or show those of one ID."""
    if not (job_id := view.query.get("id")):
        return _list_runs(view)
    model = _COMMON | {"job_id": job_id, "attempts": [], "heading": "No record", "lead": _explain_absence(view)}
    return show_runs(view, job_id) or Rendering("run.html", model, "runs", status=404)


def show_runs(view: View, job_id: str) -> Rendering | None:
    """Show the attempts of an ID and the tree of its root, or return None if it has no visible record."""
    found = view.reader.runs.find_attempts(job_id, payload=not view.live)
    if not found:
        return None
    last = found[0]
    tree = []
    if last.root_id is not None:
        tree = view.reader.runs.find(RunFilter(root_id=last.root_id), limit=MAX_RUNS + 1, payload=False)
    letters = view.reader.letters.find(Filter(job_id=job_id), payload=False).rows
    model = {
        "job_id": job_id,
        "heading": _HEADINGS.get(last.outcome, "{} " + last.outcome).format(last.task),
        "last": last,
        "unrecorded": "" if view.live else explain_arguments(last),
        "attempts": found,
        "own": {run.cursor for run in found},
        "timeline": build_timeline(list({run.cursor: run for run in [*tree[:MAX_RUNS], *found]}.values())),
        "is_cut": len(tree) > MAX_RUNS or len(found) == MAX_RUNS,
        "letters": letters,
    }
    return Rendering("run.html", _COMMON | model, "runs")


def search_runs(view: View, words: str) -> dict[str, Any]:
    """Return what the search page needs to list the runs that match `words`."""
    found, rejection = _find_page(view, RunFilter(words=words))
    return _COMMON | {"runs": found[:ROWS], "has_more_runs": len(found) > ROWS, "rejection": rejection}


def _find_page(view: View, which: RunFilter, before: PageCursor | None = None) -> tuple[list[RunRecord], str]:
    """Return a page of runs and one more, or the reason why the search was rejected."""
    try:
        return view.reader.runs.find(which, limit=ROWS + 1, before=before, payload=not view.live), ""
    except SearchRejected as error:
        return [], str(error)


def _list_runs(view: View) -> Rendering:
    before = parse_cursor(view.query.get("before") or None, "before")
    which = _build_filter(view)
    found, rejection = _find_page(view, which, before)
    shown = found[:ROWS]
    words = view.query.get("q", "")
    model = {
        "runs": shown,
        "rejection": rejection,
        "syntax": f"{SEARCH_SYNTAX} {explain_unrecorded(view.reader.harness.settings)}" if which.words else "",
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
    return Rendering("runs.html", _COMMON | model, "runs")


def _explain_absence(view: View) -> str:
    return NO_RECORD if view.reader.harness.settings.history else HISTORY_OFF


def _build_filter(view: View) -> RunFilter:
    given: dict[str, Any] = {name: view.query.get(name) or None for name in ("task", "queue", "worker", "tenant")}
    outcome = view.query.get("outcome", "").lower() or None
    if outcome is not None and outcome not in list(RunOutcome):
        raise UsageError(f"outcome must be one of {', '.join(RunOutcome)}, got {outcome!r}.")
    searched = "words" if view.reader.identity.may(Permission.view_payload) else "job_id"
    given[searched] = view.query.get("q", "").strip() or None
    return RunFilter(outcome=outcome, since=_parse_time(view, "since"), until=_parse_time(view, "until"), **given)


def _parse_time(view: View, name: str) -> datetime | None:
    """Read a parameter that is an age, or a time that is in the viewer's zone unless it names one."""
    if not (text := view.query.get(name, "")):
        return None
    reject_months(text)
    with suppress(ValueError):
        return view.clock.now - timedelta(seconds=parse_duration(text))
    try:
        at = parse_time(text)
    except ValueError:
        raise UsageError(f"{name} must be an age or a time, such as 2h or 2027-01-02 18:00, got {text!r}.") from None
    return clamp_time(at if at.tzinfo else at.replace(tzinfo=view.clock.zone))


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
