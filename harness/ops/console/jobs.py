"""The job, search and inbox pages."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import Any

from markupsafe import Markup

from harness.core.errors import Refused
from harness.core.failure import Reason
from harness.core.reasons import ADVICE
from harness.core.state import TIMED, Wait
from harness.core.text import pluralize
from harness.ops.access.identity import Permission
from harness.ops.console.format import build_url, format_duration
from harness.ops.console.job_list import job_list
from harness.ops.console.letters import UNTIL, build_row, describe_step, first_line
from harness.ops.console.runs import search_runs, show_runs
from harness.ops.console.summaries import describe_job
from harness.ops.console.view import ROWS, Button, Rendering, View
from harness.ops.console.waits import LABELS, describe_waiting, format_count
from harness.ops.errors import NotFound
from harness.ops.jobs.runs import NO_RECORD, explain_unrecorded
from harness.ops.jobs.timeline import HistoryState
from harness.ops.records import JobLife
from harness.settings import Settings
from harness.store.dead_letters import Filter
from harness.store.pauses import Pause, What
from harness.store.waiting import MAX_COUNTED, WaitCount

#: Maximum number of related dead letters, and of related waiting jobs.
MAX_RELATED = 20
_ON_RUNNING = (Permission.view_payload, Permission.steer)


def job(view: View) -> Rendering:
    """Show the job with this ID, or search results if there is none. Without an ID, list jobs."""
    if not (job_id := _get_job_id(view)):
        return job_list(view)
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
    try:
        found = view.reader.jobs.get(job_id, payload=not view.live)
    except NotFound:
        has_runs = not view.live and view.reader.runs.is_on()
        if has_runs and (recorded := show_runs(view, job_id)):
            return recorded
        may_search = model["can_read"] and not view.live
        results = view.reader.jobs.search(job_id, limit=ROWS) if may_search else ([], [])
        runs = search_runs(view, job_id) if may_search and has_runs else {"runs": [], "rejection": ""}
        if any(results) or runs["runs"] or runs["rejection"]:
            rows = [build_row(view, row, by_error=False) for row in results[0]]
            listed = {"words": job_id, "letters": rows, "waiting": [describe_waiting(row) for row in results[1]]}
            # Hidden jobs can use up the search, and saying so only then would disclose them.
            is_cut = max(len(rows), len(results[1])) >= ROWS or not view.reader.sees_everything
            return Rendering("search.html", listed | runs | {"is_cut": is_cut, "live": ""})
        model["answer"] = "No record matches"
        model["lead"] = "This does not mean that nothing ran."
        model["recorded"] = _explain_records(view.reader.harness.settings)
        return Rendering("job.html", model, status=404)
    view.query = {**view.query, "id": job_id}
    found.sort(
        key=lambda each: not each.running and each.state is not HistoryState.waiting
    )  # the buttons belong to the first
    model["jobs"] = [_describe_job(view, each) for each in found]
    model["related"] = _related(view, found)
    model["acts"] = _get_buttons(view, found[0])
    model["do"] = view.asks(model["acts"])
    if model["do"] == "stack":
        model |= _read_stacks(view, found[0])
    return Rendering("job.html", model, "jobs")


def _explain_records(settings: Settings) -> dict[str, str]:
    """Say what is and is not recorded."""
    tracked = "Recorded while they run, and if they fail. A success leaves no record, unless you set harness_history."
    if settings.history:
        tracked = f"{NO_RECORD} Records are kept for up to {format_duration(settings.history_ttl)}."
        tracked = f"{tracked} {explain_unrecorded(settings)}".rstrip()
    return {
        "Tracked tasks": tracked,
        "Jobs": f"A success is remembered by its ID for {format_duration(settings.processed_ttl)}, unless the job sets "
        "remember=. Only a job is deduplicated when it is sent again under the same ID.",
        "Other tasks": "A task that is neither a job nor tracked leaves no record of its run.",
        "Not yet started": "A message may have no record while it waits in the broker, and in its first seconds.",
    }


def _read_stacks(view: View, job: JobLife) -> dict[str, Any]:
    try:
        return {"stacks": [] if view.live else view.reader.running.read_stacks(job.job_id, task=job.task), "why": ""}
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
    answer, lead = describe_job(job, view.clock, atomic=view.reader.harness.is_atomic(job.task))
    steps = [describe_step(step) for step in job.steps]
    waits = job.waits
    if job.running or job.state in (HistoryState.waiting, HistoryState.sent, HistoryState.claimed, HistoryState.dead):
        steps.append({"at": None, "what": "Now", "kind": "now", "error": ""})
    if job.state is HistoryState.waiting and waits and waits["kind"] in TIMED:
        attempt = f"Attempt {waits['attempts'] + 1}"
        steps.append({"at": waits["available_at"], "what": attempt, "kind": "next", "error": ""})
    known = waits or (job.dead_letter and _get_fields(job.dead_letter)) or (job.running and asdict(job.running)) or {}
    facts = [("Worker", job.running.worker, "")] if job.running else []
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
        facts.append(("Queue", known["queue"], ""))
    if view.reader.harness.settings.history:
        facts.append(("History", "Recorded runs", build_url("/runs", id=job.job_id)))
    if job.dead_letter is not None:
        facts.append(("Dead letter", str(job.dead_letter.id), f"/dead-letters/{job.dead_letter.id}"))
    return {
        "task": job.task,
        "answer": answer,
        "lead": lead,
        "steps": steps,
        "progress": job.running and job.running.progress,
        "is_plain": job.running is not None and not job.running.is_job,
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
    if job.running is not None:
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
        Button("now", "Run now", fields={"task": job.task}),
        Button("postpone", "Postpone…", asks=True),
        Button("cancel", "Cancel…", asks=True, apart=True),
    ]


# -- inbox -------------------------------------------------------------------------------------------------------------

#: Pause targets. Users without `platform` are offered only tenants.
KINDS = ((str(What.job), "Job"), (str(What.queue), "Queue"), (str(What.tenant), "Tenant"), (str(What.key), "Key"))


def inbox(view: View) -> Rendering:
    """Show blocked ordering keys, pauses and waiting jobs."""
    stuck = view.reader.jobs.blocked_keys(limit=ROWS, with_jobs=True)
    before = Filter(ids=tuple(key["letter_id"] for key in stuck))
    errors = (
        {row.id: row.error_message for row in view.reader.letters.find(before, payload=False).rows} if stuck else {}
    )
    waits = view.reader.jobs.count_waiting()
    counts = [each.jobs for each in waits.values()]
    key = view.query.get("key")
    kind = view.query.get("for")
    jobs = None
    label = ""
    if key:
        jobs = view.reader.jobs.in_order(key, limit=ROWS) or view.reader.jobs.inbox(ordering_key=key, payload=False)
        label = f"Jobs with the ordering key {key}"
    elif kind:
        jobs = view.reader.jobs.inbox(kind=kind, limit=ROWS, payload=False)
        label = LABELS[Wait(kind)].name if kind in list(Wait) else "Jobs"
    can_steer = view.may("steer")
    paused = view.reader.pausing.find()
    heading = "Retries and scheduled"
    lead = "These jobs run automatically when they are due. No ordering key is blocked."
    if stuck:
        heading = pluralize(len(stuck), "blocked ordering key") + (" or more" if len(stuck) == ROWS else "")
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
        "total_label": f"{format_count(*counts)} {'job' if counts == [1] else 'jobs'} waiting"
        if counts
        else "No waiting jobs to show",
        "reasons": [_reason(kind, waits.get(kind)) for kind in LABELS] if counts else [],
        "jobs": None if jobs is None else [describe_waiting(each) for each in jobs],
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
    behind = view.reader.jobs.in_order(name, limit=4) if name and together <= 10 else []
    behind = [each for each in behind if each["dead_letter_id"] != row["letter_id"]][:3]
    return {
        "name": name or "–",
        "title": f"{row['task']}: {first_line(error) or ADVICE[Reason(row['reason'])].said}",
        "href": f"/dead-letters/{row['letter_id']}",
        "since": row["since"],
        "waiting": row["waiting"],
        "plus": "+" if row["waiting"] >= MAX_COUNTED else "",
        "behind": [{"task": each["task"], "job_id": each["job_id"]} for each in behind if each["job_id"]],
    }


def _reason(kind: Wait, seen: WaitCount | None) -> dict[str, Any]:
    """Describe one kind of wait."""
    label = LABELS[kind]
    is_timed = kind in TIMED
    return {
        "name": kind,
        "what": label.name,
        "more": label.more,
        "href": build_url("/jobs", **{"for": kind}),
        "bad": label.is_bad,
        "count": seen and format_count(seen.jobs),
        "oldest": "–" if seen is None else "at least " * seen.is_capped + format_duration(seen.oldest),
        "next": f"in {format_duration(seen.next_in)}" if seen and is_timed else "",
    }
