"""The page of an ID, whatever the state of its task, and the search."""

from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from harness.core.errors import Refused
from harness.failures.reasons import is_tracked
from harness.ops.access.identity import Permission
from harness.ops.console.format import build_url
from harness.ops.console.summaries import describe_job
from harness.ops.console.view import Button, Rendering, View
from harness.ops.console.views.job_list import job_list
from harness.ops.console.views.letters import UNTIL, describe_step, describe_successor
from harness.ops.console.views.search import find_namesakes, list_runs, search
from harness.ops.console.views.timeline import build_timeline
from harness.ops.errors import NotFound
from harness.ops.jobs.lookup import CONTINUED, KnownWorkflow
from harness.ops.jobs.runs import explain_arguments
from harness.ops.jobs.timeline import STEERING, HistoryState
from harness.ops.records import JobLife
from harness.outcomes.state import TIMED
from harness.store.dead_letter_search import Filter
from harness.store.waiting import JobFilter

#: Maximum number of related dead letters, and of related waiting jobs.
MAX_RELATED = 20
_UNREPORTED = "Its worker has not reported them yet, or they are too large, or the history's settings leave them out."
_ON_RUNNING = (Permission.view_payload, Permission.steer)


def job(view: View) -> Rendering:
    """Show the task or workflow with this ID, or search results if there is none. Without an ID, list tasks."""
    if not (job_id := _get_job_id(view)):
        return job_list(view)
    lookup = view.reader.tasks
    stored = lookup.read_stored(job_id, payload=True)
    batches = None if stored else lookup.prepare_search(job_id)
    found = lookup.complete(job_id, stored, payload=True)
    workflow = lookup.find_workflow(job_id, found)
    if not (found or workflow.runs or any(task.job_id != job_id for task in workflow.unfinished)):
        # A tracked task has no record between the end of its row and its worker's report, so its page keeps looking.
        was_seen = view.is_refresh or view.notice is not None or bool(workflow.unfinished)
        return replace(search(view, lookup, job_id, batches), is_live=was_seen)
    view.query = {**view.query, "id": job_id}
    acts = _get_buttons(view, found[0]) if found else []
    model = _describe_workflow(view, workflow) | {
        "job_id": job_id,
        "jobs": [_describe_job(view, each) for each in found],
        "related": _related(view, found),
        "conflicts": view.reader.jobs.conflicts(job_id)[:MAX_RELATED] if stored else [],
        "acts": acts,
        "pinned": _pin(found[0]) if found else {},
        "do": view.asks(acts),
        "until": UNTIL,
        "results": None,
    }
    # Most IDs come from links, and only a number is likely to be an argument too. The script keeps the results.
    if (view.do in ("search", "search-all") or job_id.isdecimal()) and not view.is_refresh:
        model["results"] = find_namesakes(view, lookup, job_id)
    if model["do"] == "stack":
        model |= {"stacks": [], "why": ""} if view.is_refresh else _read_stacks(view, found[0])
    # Every refresh searches the history, so a page stops once nothing more is expected.
    has_ended = all(each.state in (HistoryState.recorded, HistoryState.done) for each in found)
    continues = bool(workflow.unfinished) or any(each.status in CONTINUED for each in found)
    return Rendering("job.html", model, "jobs", is_live=continues or not has_ended)


def runs(view: View) -> Rendering:
    """List recorded runs. With an ID, this is another address of its page."""
    if not view.query.get("id"):
        return list_runs(view)
    view.path = "/jobs"
    return job(view)


def _describe_workflow(view: View, workflow: KnownWorkflow) -> dict[str, Any]:
    timeline = build_timeline(workflow, view.clock.now) if workflow.runs or workflow.unfinished else None
    is_shown = timeline and (workflow.runs or len(timeline.lines) > 1 or timeline.lines[0].job_id != view.query["id"])
    return {"timeline": timeline if is_shown else None, "is_cut": workflow.is_cut, "continued": CONTINUED}


def _read_stacks(view: View, job: JobLife) -> dict[str, Any]:
    try:
        return {"stacks": view.reader.running.read_stacks(job.job_id, task=job.task), "why": ""}
    except (NotFound, Refused) as error:
        return {"stacks": [], "why": str(error) if isinstance(error, Refused) else "It is no longer running."}


def _get_job_id(view: View) -> str:
    """Strip whitespace from a pasted ID, unless a job has exactly that ID."""
    typed = view.query.get("id", "")
    if typed != typed.strip():
        with suppress(NotFound):
            return view.reader.jobs.get(typed, payload=False)[0].job_id
    return typed.strip()


def _describe_job(view: View, job: JobLife) -> dict[str, Any]:
    harness = view.reader.harness
    is_defined = job.task in harness.jobs()
    answer, lead = describe_job(job, view.clock, atomic=harness.is_atomic(job.task), is_job=is_defined)
    waits = job.waits
    is_message = bool(waits and waits["outbox"])
    # A plain task's row is only its latest message, so its storing is no event in the task's life.
    shown = [step for step in job.steps if step.what.startswith(tuple(STEERING.values()))]
    steps = [describe_step(step) for step in (shown if is_message and not job.dead_letter else job.steps)]
    is_open = job.state in (HistoryState.waiting, HistoryState.sent, HistoryState.claimed, HistoryState.dead)
    if steps and (job.running or is_open):
        steps.append({"at": None, "what": "Now", "kind": "now", "error": ""})
    if job.state is HistoryState.waiting and waits and waits["kind"] in TIMED:
        attempt = f"Attempt {waits['attempts'] + 1}"
        steps.append({"at": waits["available_at"], "what": attempt, "kind": "next", "error": ""})
    known = waits or (job.dead_letter and _get_fields(job.dead_letter)) or (job.running and asdict(job.running)) or {}
    stored = known.get("arguments")
    seen = job.unfinished or next(iter(job.runs), None)
    known = (asdict(seen) if seen else {}) | {name: value for name, value in known.items() if value is not None}
    is_current = job.running or job.unfinished or not waits
    facts = [("Worker", known["worker"], "/workers")] if known.get("worker") and is_current else []
    facts += [("Holds", name, build_url("/jobs", lease=name)) for name in (job.running.holds if job.running else ())]
    if known.get("lease"):
        facts.append(("Waits for", known["lease"], build_url("/jobs", lease=known["lease"])))
    blocker = job.current and job.current.blocker
    if blocker and blocker.kind == "job" and blocker.name and view.reader.sees_all_levels:
        facts.append(("Held by" if known.get("lease") else "Behind", blocker.name, build_url("/jobs", id=blocker.name)))
    if job.survivor:
        facts.append(
            ("Merged into" if job.merged else "Was running", job.survivor, build_url("/jobs", id=job.survivor))
        )
    if known.get("tenant"):
        facts.append(("Tenant", known["tenant"], ""))
    if known.get("ordering_key"):
        facts.append(("Key", known["ordering_key"], build_url("/inbox", key=known["ordering_key"])))
    if known.get("queue"):
        facts.append(("Queue", known["queue"], build_url("/jobs", state="queued", queue=known["queue"])))
    for name, other in (("Parent", known.get("parent_id")), ("Root", known.get("root_id"))):
        if other and other != job.job_id:
            facts.append((name, other, build_url("/jobs", id=other)))
    if job.dead_letter is not None:
        facts.append(("Dead letter", str(job.dead_letter.id), f"/dead-letters/{job.dead_letter.id}"))
    if job.state is HistoryState.discarded and job.dead_letter is not None:
        successor = describe_successor(view, view.reader.letters.get(job.dead_letter.id, payload=False))
        facts += [("Replaced by", successor["job_id"], build_url("/jobs", id=successor["job_id"]))] if successor else []
    arguments = view.name_arguments(job.task, stored)
    if stored is None and seen and seen.arguments is not None:
        arguments = {"kwargs": seen.arguments}
    is_job = job.running.is_job if job.running else (is_defined if is_message else not is_tracked(job.consumer))
    is_explained = stored is None and view.reader.harness.settings.history
    return {
        "task": job.task,
        "answer": answer,
        "lead": lead,
        "notes": job.notes,
        "steps": steps,
        "progress": job.running and job.running.progress,
        "noun": "job" if is_job else "task",
        "runs": job.runs[::-1],
        "result": job.runs[0].result if job.runs else None,
        "facts": facts,
        "arguments": arguments,
        "unrecorded": _explain_arguments(job) if is_explained else "",
    }


def _explain_arguments(job: JobLife) -> str:
    if job.unfinished:
        return _UNREPORTED if job.unfinished.arguments is None else explain_arguments(job.unfinished.arguments)
    return explain_arguments(job.runs[0].arguments) if job.runs else ""


def _related(view: View, jobs: list[JobLife]) -> list[dict[str, str]]:
    """Return the dead or waiting jobs with the same correlation ID."""
    known = [
        job.dead_letter.correlation_id if job.dead_letter else (job.waits or {}).get("correlation_id") for job in jobs
    ]
    found = {}
    for correlation in {*known} - {None}:
        rows = view.reader.letters.find(Filter(correlation_id=correlation), limit=MAX_RELATED, payload=False).rows
        successions = view.reader.letters.find_successions(rows)
        for row in rows:
            ended = successions.get(row.id) or ("discarded" if row.status == "discarded" else "succeeded")
            found[str(row.job_id), row.task] = "is a dead letter" if row.resolved_at is None else ended
        for each in view.reader.jobs.find(JobFilter(correlation_id=correlation), limit=MAX_RELATED, payload=False):
            found[each["job_id"], each["task"]] = "is waiting"
    mine = {job.job_id for job in jobs}
    return [{"job_id": job, "task": task, "state": state} for (job, task), state in found.items() if job not in mine]


def _get_fields(row: Any) -> dict[str, Any]:
    return {name: getattr(row, name) for name in ("tenant", "ordering_key", "queue", "arguments")}


def _pin(job: JobLife) -> dict[str, Any]:
    """Return the fields that confine an action to this task, and to the attempt for which it waits."""
    return {"task": job.task} | ({"seen": job.waits["attempts"]} if job.waits and not job.running else {})


def _get_buttons(view: View, job: JobLife) -> list[Button]:
    if job.running is not None and (job.running.is_leased or not job.running.last_reported_at):
        may_read, may_steer = (view.reader.may(each, job.running.tenant) for each in _ON_RUNNING)
        buttons = [
            (may_read, Button("stack", "Show the stack", asks=True)),
            (may_steer and job.running.is_job, Button("stop", "Cancel…", asks=True)),
            (may_steer, Button("terminate", "Terminate…", asks=True, apart=True)),
        ]
        return [button for is_allowed, button in buttons if is_allowed]
    if job.dead_letter is not None and job.state is HistoryState.dead:
        return [Button("look", "View the dead letter", href=f"/dead-letters/{job.dead_letter.id}")]
    if job.state is HistoryState.sent and view.may("steer"):
        return [Button("stop", "Cancel…", asks=True)]
    if job.state is not HistoryState.waiting or job.merged or not view.may("steer"):
        return []
    return [
        Button("now", "Run now", fields=_pin(job)),
        Button("postpone", "Postpone…", asks=True),
        Button("cancel", "Cancel…", asks=True, apart=True),
    ]
