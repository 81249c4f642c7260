"""The tasks page: unfinished tasks and jobs by state, with their filters, selections and per-task figures."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from harness.brokers.postgresql import is_postgresql
from harness.core.errors import UsageError
from harness.features.history.identifiers import Identifiers
from harness.features.history.search import list_values
from harness.ops.console.format import build_url, format_cursor, parse_cursor, truncate
from harness.ops.console.view import ROWS, Button, Rendering, View
from harness.ops.console.views.letters import UNTIL, pick
from harness.ops.console.views.waits import LABELS, describe_waiting
from harness.ops.jobs.actions import MAX_CANCELLED, MAX_RESCHEDULED
from harness.ops.jobs.unfinished import Count, UnfinishedTask
from harness.ops.request import Selection
from harness.outcomes.state import STATES, Wait
from harness.store.waiting import JobFilter, select_kinds
from harness.worker.reporting.queues import get_queue_names

RUNNING = "running"
FINISHED = "finished"
TASKS = "tasks"
#: The query parameters that select jobs.
FILTERS = ("task", "queue", "tenant", "for", "lease")
#: Maximum number of running jobs shown.
MAX_RUNNING = 200
#: Choices for the period of the per-task figures, in seconds.
PERIODS = {"3600": "Last hour", "300": "Last 5 minutes", "86400": "Last 24 hours"}
#: The most jobs that each action takes at once.
MAX_SELECTED = {"now": MAX_RESCHEDULED, "postpone": MAX_RESCHEDULED, "cancel": MAX_CANCELLED}
_LEADS = {
    RUNNING: "Longest first. Open one to see its stack, or to stop it.",
    "queued": "These are due, and wait for a worker.",
    "retrying": "These run again automatically, next due first.",
    "scheduled": "These wait for their ETA or countdown, next due first.",
    "held": "These start when what they wait for is free. Waiting uses no attempt.",
    "stuck": "The broker did not accept these messages. The relay keeps trying.",
    TASKS: "Counted by the workers. A run counts as failed only if it was not retried.",
}


@dataclass(frozen=True, slots=True)
class PendingAction:
    """An action that awaits confirmation: on the rows `ids`, or on `count` matches up to the row `newest`."""

    action: str
    count: int
    ids: Selection = field(default_factory=dict)
    newest: int = 0


def job_list(view: View) -> Rendering:
    """List the jobs in one state."""
    state = _get_state(view)
    model: dict[str, Any] = {
        "state": state,
        "has_broker": not is_postgresql(view.reader.harness.app.conf),
        "heading": "Figures by task" if state == TASKS else f"{state.capitalize()} {view.noun}s",
        "lead": _LEADS[state],
        "tabs": build_tabs(view, state),
        "filtered": bool(view.filters(*FILTERS)),
        "clear": build_url(view.here.path, state=state),
    }
    if state == TASKS:
        period = view.query.get("period", "") if view.query.get("period") in PERIODS else "3600"
        model["tasks"] = view.reader.system.task_stats(float(period))
        model["period"] = "day" if period == "86400" else "hour"
        model |= {
            "kept": {"state": state},
            "search": None,
            "picks": [pick(view, "period", "Period", [*PERIODS.items()])],
        }
    elif state == RUNNING:
        running = view.reader.running.find(with_silent=True, **_get_names(view))
        shown = {(job.job_id, job.task) for job in running[:MAX_RUNNING]}
        tasks = [task for task in view.unfinished.list_running() if (task.job_id, task.task) in shown]
        model |= {"running": running[:MAX_RUNNING], "more": len(running) - MAX_RUNNING}
        model |= {"identifiers": _read_identifiers(view, tasks)}
        model |= _build_filters(view, state, any(job.tenant for job in running))
    else:
        model |= _build_list(view, state) | _list_unstored(view, state)
        row_ids = [job["cursor"][1] for job in model["jobs"]] if view.reader.harness.settings.history else []
        tasks = [*model["unfinished"], *view.unfinished.list_stored(row_ids)]
        model["identifiers"] = _read_identifiers(view, tasks)
        model["error_types"] = view.unfinished.find_error_types(tasks) if state == "retrying" else {}
        has_tenants = model["with_tenant"] or any(task.tenant for task in view.unfinished.list_held())
        model |= _build_filters(view, state, has_tenants)
    return Rendering("jobs.html", model, "jobs")


def _read_identifiers(view: View, tasks: Sequence[UnfinishedTask]) -> dict[tuple[str | None, str], str]:
    """Format the identifiers among the tasks' recorded arguments, by ID and task, and audit that they were read."""
    identifiers = Identifiers(view.reader.harness.settings.history_identifiers)
    texts = {}
    for task in tasks:
        kept = {name: identifiers.reduce(name, value) for name, value in (task.arguments or {}).items()}
        if pairs := [f"{path}={text}" for path, text in list_values(kept) if _is_identifier(text)]:
            texts[task.job_id, task.task] = truncate(" ".join(pairs), 120)
    view.unfinished.audit(task for task in tasks if (task.job_id, task.task) in texts)
    return texts


def _is_identifier(text: str) -> bool:
    """Return False for constants, and for whole lists and dictionaries, whose items are listed separately."""
    return text not in ("true", "false", "null") and not text.startswith(("[", "{"))


def matching(view: View) -> JobFilter:
    """Build a filter from the URL."""
    if (state := _get_state(view)) not in STATES:
        raise UsageError("Choose a list of waiting jobs.")
    kinds = select_kinds(state, _get_kind(view))
    return JobFilter(kinds, lease=view.query.get("lease") or None, **_get_names(view))


def _get_names(view: View) -> dict[str, Any]:
    return {name: view.query.get(name) or None for name in ("task", "queue", "tenant")}


def _get_kind(view: View) -> Wait | None:
    return view.choice("for", Wait) or (Wait.lease if view.query.get("lease") else None)


def _get_state(view: View) -> str:
    kind = _get_kind(view)
    return view.choice("state", _LEADS) or next((name for name, kinds in STATES.items() if kind in kinds), RUNNING)


def build_tabs(view: View, here: str) -> list[dict[str, Any]]:
    """Build the tabs. Their counts are for the whole service, so they are left out under a filter."""
    names = _get_names(view)
    counts = _count_states(view) if view.reader.sees_all_levels and not any(names.values()) else {}
    # Without jobs, these states are rare.
    hidden = [] if view.has_jobs else [each for each in ("held", "stuck") if counts.get(each, "0") == "0"]
    states = [state for state in (RUNNING, *STATES) if state == here or state not in hidden]
    tabs = [
        {"name": state, "text": state.capitalize(), "href": build_url("/jobs", names, state=state)} for state in states
    ]
    if view.reader.harness.settings.history:
        tabs.append({"name": FINISHED, "text": "Finished", "href": build_url("/runs", names)})
    if view.reader.sees_everything:
        tabs.append({"name": TASKS, "text": "By task", "href": build_url("/jobs", state=TASKS)})
    return [tab | {"count": counts.get(tab["name"], ""), "here": tab["name"] == here} for tab in tabs]


def _count_states(view: View) -> dict[str, str]:
    """Add up what waits in the inbox, in the workers and in the broker."""
    reader = view.reader
    waits = reader.jobs.count_waiting()
    held = view.unfinished.count_held(with_silent=True)
    counts = {}
    for state, kinds in STATES.items():
        stored = [waits[kind].jobs for kind in kinds if kind in waits]
        is_capped = any(waits[kind].is_capped for kind in kinds if kind in waits)
        in_workers = held.get(state, Count(0, True))
        counts[state] = Count(sum(stored) + in_workers.tasks, in_workers.is_exact and not is_capped)
    # A message that the inbox has handed over is also in the broker or a worker, and must not count twice.
    sent = waits[Wait.worker].jobs if Wait.worker in waits else 0
    queued, is_exact = counts["queued"]
    if is_postgresql(reader.harness.app.conf):
        counts["queued"] = Count(queued - min(sent, held["retrying"].tasks + held["scheduled"].tasks), is_exact)
        if Wait.time in waits and waits[Wait.time].is_capped and reader.harness.settings.track:
            counts["retrying"] = counts["retrying"]._replace(is_exact=False)
    else:
        depths = [queue.depth for queue in view.unfinished.measure_queues()] if reader.sees_everything else [None]
        outside = sum(filter(None, depths)) + held["prefetched"].tasks
        counts["queued"] = Count(queued + max(0, outside - sent), is_exact and None not in depths)
    running = view.unfinished.count_running()
    return {state: str(count) for state, count in {RUNNING: running, **counts}.items()}


def _list_unstored(view: View, state: str) -> dict[str, Any]:
    """Return what the workers hold in a state, and what fills the queues."""
    reader = view.unfinished
    names = _get_names(view)
    has_broker = not is_postgresql(view.reader.harness.app.conf)
    wanted = "prefetched" if state == "queued" and has_broker else state
    held = [
        task
        for task in reader.list_held()
        if task.state == wanted and all(value in (None, getattr(task, name)) for name, value in names.items())
    ]
    count = reader.count_held(with_silent=True).get(wanted, Count(0, True))
    return {
        "unfinished": held[:MAX_RUNNING],
        "in_workers": count,
        "queues": reader.sample_queues(names["queue"]) if state == "queued" else [],
        "by_task": _group_by_task,
    }


def _group_by_task(tasks: Sequence[UnfinishedTask]) -> list[list[UnfinishedTask]]:
    groups = defaultdict(list)
    for task in tasks:
        groups[task.task].append(task)
    return sorted(groups.values(), key=len, reverse=True)


def _build_filters(view: View, state: str, lists_tenants: bool) -> dict[str, Any]:
    harness = view.reader.harness
    # No setting declares that an application has tenants, so any sign of one counts.
    has_tenants = bool(lists_tenants or view.query.get("tenant") or view.reader.tenants.names or view.causes.names()[1])
    tasks = sorted(name for name in harness.app.tasks if not name.startswith(("celery.", "harness.")))
    queues = view.reader.cached(partial(get_queue_names, harness), "queue names", grace=3600.0)
    picks = [
        pick(view, "task", "Task", [("", "All tasks"), *zip(tasks, tasks, strict=True)]),
        pick(view, "queue", "Queue", [("", "All queues"), *zip(queues, queues, strict=True)]),
    ]
    if len(kinds := STATES.get(state, ())) > 1:
        choices = [(str(kind), LABELS[kind].name) for kind in kinds]
        picks.append(pick(view, "for", "Waits for", [("", "Any reason"), *choices]))
    return {
        "kept": {"state": state} | view.filters("lease"),
        "search": {"name": "tenant", "value": view.query.get("tenant", ""), "text": "Tenant"} if has_tenants else None,
        "has_tenants": has_tenants,
        "picks": picks,
    }


def _build_list(view: View, state: str) -> dict[str, Any]:
    which = matching(view)
    after = parse_cursor(view.query.get("after") or None)
    rows = view.reader.jobs.find(which, limit=ROWS + 1, after=after, payload=False)
    if after and not rows:  # this page's jobs have moved on
        after = None
        rows = view.reader.jobs.find(which, limit=ROWS + 1, payload=False)
    shown = rows[:ROWS]
    choose = view.may("steer")
    can_choose_all = choose and view.may("bulk") and (len(rows) > ROWS or after is not None)
    action, _, extent = view.do.partition("-")
    asked = None
    if view.chosen and extent == "chosen" and action in ("postpone", "cancel"):
        asked = PendingAction(action, len(view.chosen), view.chosen)
    elif can_choose_all and extent == "all" and action in MAX_SELECTED:
        ids = view.reader.steering.select(which, MAX_SELECTED[action])
        asked = PendingAction(action, len(ids), newest=max(ids, default=0))
    buttons = [Button("now-all", "Run all now…", asks=True), Button("postpone-all", "Postpone all…", asks=True)]
    return {
        "jobs": [describe_waiting(row) for row in shown],
        "with_tenant": any(row["tenant"] for row in shown),
        "choose": choose,
        "all": [*buttons, Button("cancel-all", "Cancel all…", asks=True, apart=True)] if can_choose_all else [],
        "asked": asked,
        "is_cut": asked is not None and not asked.ids and asked.count == MAX_SELECTED[asked.action],
        "until": UNTIL,
        "first": view.link(after=None) if after else "",
        "next": view.link(after=format_cursor(shown[-1]["cursor"])) if len(rows) > ROWS else "",
        "lease": which.lease,
    }
