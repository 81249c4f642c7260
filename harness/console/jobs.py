"""The job, search and inbox pages."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from markupsafe import Markup

from harness.admin.errors import NotFound
from harness.admin.history import JobState
from harness.admin.records import JobLife
from harness.console.format import build_url, format_duration, number, pluralize, truncate
from harness.console.letters import UNTIL, build_row, describe_step, first_line
from harness.console.summaries import describe_job
from harness.console.view import ROWS, Button, Rendering, View
from harness.core.failure import Reason
from harness.core.reasons import ADVICE
from harness.store.dead_letters import Filter
from harness.store.pauses import Pause, What

#: Maximum number of related dead letters, and of related waiting jobs.
MAX_RELATED = 20


def job(view: View) -> Rendering:
    """Show the job with this ID, or search results if there is none."""
    job_id = _get_job_id(view)
    model: dict[str, Any] = {
        "job_id": job_id,
        "jobs": [],
        "answer": "",
        "lead": "",
        "acts": [],
        "permission_hint": "",
        "related": [],
        "until": UNTIL,
    }
    model["can_read"] = view.may("view_payload")
    if not job_id:
        return Rendering("job.html", model)
    try:
        found = view.reader.jobs.get(job_id, payload=not view.live)
    except NotFound:
        if model["can_read"] and not view.live and any(results := view.reader.jobs.search(job_id, limit=ROWS)):
            rows = [build_row(view, row, by_error=False) for row in results[0]]
            listed = {"words": job_id, "letters": rows, "waiting": [_waiting(row) for row in results[1]]}
            return Rendering("search.html", listed | {"is_cut": max(len(rows), len(results[1])) >= ROWS, "live": ""})
        model["answer"] = "No matching job"
        model["lead"] = (
            "The job may be queued in the broker or running its first attempt. Otherwise it was never sent, or "
            "its record has been pruned."
        )
        return Rendering("job.html", model, status=404)
    view.query = {**view.query, "id": job_id}
    found.sort(key=lambda each: each.state is not JobState.waiting)  # the buttons belong to the first
    model["jobs"] = [_describe_job(view, each) for each in found]
    model["related"] = _related(view, found)
    model["acts"] = _get_buttons(view, found[0])
    model["do"] = view.asks(model["acts"])
    return Rendering("job.html", model)


def _get_job_id(view: View) -> str:
    """Strip whitespace from a pasted ID, unless a job has exactly that ID."""
    typed = view.query.get("id", "")
    if typed != typed.strip():
        with suppress(NotFound):
            return view.reader.jobs.get(typed, payload=False)[0].job_id
    return typed.strip()


def _describe_job(view: View, job: JobLife) -> dict[str, Any]:
    answer, lead = describe_job(job, view.clock)
    steps = [describe_step(step) for step in job.steps]
    waits = job.waits
    if job.state in (JobState.waiting, JobState.sent, JobState.claimed, JobState.dead):
        steps.append({"at": None, "what": "Now", "kind": "now", "error": ""})
    if job.state is JobState.waiting and waits and not waits["waits_for"] and waits["due_in"] > 0:
        attempt = f"Attempt {waits['attempts'] + 1}"
        steps.append({"at": waits["available_at"], "what": attempt, "kind": "next", "error": ""})
    known = waits or (job.dead_letter and _get_fields(job.dead_letter)) or {}
    facts = []
    if known.get("tenant"):
        facts.append(("Tenant", known["tenant"], ""))
    if known.get("ordering_key"):
        facts.append(("Key", known["ordering_key"], build_url("/inbox", key=known["ordering_key"])))
    if known.get("queue"):
        facts.append(("Queue", known["queue"], ""))
    if job.dead_letter is not None:
        facts.append(("Dead letter", str(job.dead_letter.id), f"/dead-letters/{job.dead_letter.id}"))
    return {
        "task": job.task,
        "answer": answer,
        "lead": lead,
        "steps": steps,
        "facts": facts,
        "arguments": known.get("arguments"),
    }


def _related(view: View, jobs: list[JobLife]) -> list[dict[str, str]]:
    """Return the dead or waiting jobs with the same correlation ID."""
    known = [
        job.dead_letter.correlation_id if job.dead_letter else (job.waits or {}).get("correlation_id") for job in jobs
    ]
    found = {}
    for correlation in {*known} - {None}:
        for row in view.reader.letters.find(Filter(correlation_id=correlation), limit=MAX_RELATED, payload=False).rows:
            ended = "discarded" if row.status == "discarded" else "succeeded"
            found[str(row.job_id), row.task] = "is a dead letter" if row.resolved_at is None else ended
        for each in view.reader.jobs.inbox(correlation_id=correlation, limit=MAX_RELATED, payload=False):
            found[each["job_id"], each["task"]] = "is waiting"
    mine = {job.job_id for job in jobs}
    return [{"job_id": job, "task": task, "state": state} for (job, task), state in found.items() if job not in mine]


def _get_fields(row: Any) -> dict[str, Any]:
    return {name: getattr(row, name) for name in ("tenant", "ordering_key", "queue", "arguments")}


def _get_buttons(view: View, job: JobLife) -> list[Button]:
    if job.dead_letter is not None and job.state is JobState.dead:
        return [Button("look", "View the dead letter", href=f"/dead-letters/{job.dead_letter.id}")]
    if job.state is not JobState.waiting or not view.may("steer"):
        return []
    return [
        Button("now", "Run now", fields={"task": job.task}),
        Button("postpone", "Postpone…", asks=True),
        Button("cancel", "Cancel…", asks=True, apart=True),
    ]


# -- inbox -------------------------------------------------------------------------------------------------------------

#: Pause targets. Users without `platform` are offered only tenants.
KINDS = ((str(What.job), "Job"), (str(What.queue), "Queue"), (str(What.tenant), "Tenant"), (str(What.key), "Key"))
#: Wait reasons: key, label, explanation, and whether to highlight it.
WAITS = (
    ("attempt", "Retrying", "an earlier attempt failed", False),
    ("time", "Scheduled", "with an ETA or countdown", False),
    ("turn", "Ordered", "behind another job with the same key", False),
    ("pause", "Paused", "", False),
    ("worker", "In flight", "queued or running", False),
    ("relay", "Due", "not yet published by the relay", True),
)


def inbox(view: View) -> Rendering:
    """Show blocked ordering keys, pauses and waiting jobs."""
    stuck = view.reader.jobs.blocked_keys(limit=ROWS, with_jobs=True)
    before = Filter(ids=tuple(key["letter_id"] for key in stuck))
    errors = (
        {row.id: row.error_message for row in view.reader.letters.find(before, payload=False).rows} if stuck else {}
    )
    waits = view.reader.jobs.count_waiting()
    total = sum(each.jobs for each in waits.values())
    key, kind = view.query.get("key"), view.query.get("for")
    jobs = None
    label = ""
    if key or kind:
        jobs = view.reader.jobs.inbox(ordering_key=key or None, kind=None if key else kind, limit=ROWS, payload=False)
        label = (
            f"Jobs with the ordering key {key}"
            if key
            else next((what for name, what, *_ in WAITS if name == kind), "Jobs")
        )
    can_steer, paused = view.may("steer"), view.reader.pausing.find()
    heading = "Retries and scheduled"
    lead = "These jobs run automatically when they are due. No ordering key is blocked."
    if stuck:
        heading = f"{pluralize(len(stuck), 'blocked ordering key')}"
        lead = "A key resumes when its dead letter is replayed successfully or discarded."
    model = {
        "heading": heading,
        "lead": lead,
        "keys": [_key(view, each, errors.get(each["letter_id"]), len(stuck)) for each in stuck],
        "can_steer": can_steer,
        "do": "pause" if can_steer and view.do == "pause" else "",
        "paused": [_paused(view, each) for each in paused],
        "until": UNTIL,
        "kinds": KINDS if view.may("platform") else [kind for kind in KINDS if kind[0] == What.tenant],
        "total_label": f"{pluralize(total, 'job')} waiting" if total else "No waiting jobs to show",
        "reasons": [_reason(*each, waits.get(each[0])) for each in WAITS] if total else [],
        "jobs": None if jobs is None else [_waiting(each) for each in jobs],
        "jobs_label": label,
    }
    return Rendering("inbox.html", model, "inbox")


def _paused(view: View, pause: Pause) -> dict[str, Any]:
    until = Markup(" until {}").format(view.clock.mark(pause.until)) if pause.until else ""
    how = "Paused" if pause.rate is None else f"Throttled to {pause.rate:g} per second"
    return {
        "what": f"{str(pause.what).capitalize()} {pause.name}" + (f" of {pause.tenant}" if pause.tenant else ""),
        "detail": Markup("{}{} by {}: {}").format(how, until, pause.actor, pause.reason),
        "fields": {"kind": str(pause.what), "name": pause.name},
    }


def _key(view: View, row: dict[str, Any], error: str | None, together: int) -> dict[str, Any]:
    name = row["ordering_key"]
    behind = view.reader.jobs.inbox(limit=3, ordering_key=name, payload=False) if name and together <= 10 else []
    return {
        "name": name or "–",
        "title": f"{row['task']}: {first_line(error) or ADVICE[Reason(row['reason'])].said}",
        "href": f"/dead-letters/{row['letter_id']}",
        "since": row["since"],
        "waiting": row["waiting"],
        "behind": [{"task": each["task"], "job_id": each["job_id"]} for each in behind if each["job_id"]],
    }


def _reason(name: str, what: str, more: str, bad: bool, seen: Any) -> dict[str, Any]:
    """Describe one wait reason. `seen` is its row from `counts.waits`, or None."""
    soon = "" if seen is None or name in ("turn", "worker", "relay") else f"in {format_duration(seen.next_in)}"
    return {
        "name": name,
        "what": what,
        "more": more,
        "href": build_url("/inbox", **{"for": name}),
        "bad": bad,
        "count": 0 if seen is None else seen.jobs,
        "oldest": "–" if seen is None else format_duration(seen.oldest),
        "next": soon,
    }


def _waiting(row: dict[str, Any]) -> dict[str, Any]:
    due = row["due_in"]
    when = (
        "running"
        if row["claimed"]
        else "sent"
        if row["leased"]
        else "now"
        if due <= 0
        else f"in {format_duration(due)}"
    )
    error = f"{row['error_type']}: {row['error_message']}" if row["error_type"] and row["error_message"] else ""
    return {
        "task": row["task"],
        "job_id": row["job_id"] or "–",
        "next": row["waits_for"] or when,
        "attempts": number(row["attempts"]),
        "error": truncate(error, 240),
    }
