"""The inbox page: blocked ordering keys, pauses and the number of jobs in each state."""

from typing import Any

from markupsafe import Markup

from harness.core.durations import format_duration
from harness.core.text import pluralize
from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from harness.ops.console.format import build_url
from harness.ops.console.view import ROWS, Rendering, View
from harness.ops.console.views.letters import UNTIL, first_line
from harness.ops.console.views.waits import LABELS, describe_waiting, format_count
from harness.outcomes.state import TIMED, Wait
from harness.store.dead_letter_search import Filter
from harness.store.pauses import Pause, What
from harness.store.waiting import MAX_COUNTED, JobFilter, WaitCount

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
    kind = view.choice("for", Wait)
    jobs = None
    label = ""
    if key:
        jobs = view.reader.jobs.in_order(key, limit=ROWS) or view.reader.jobs.find(
            JobFilter(ordering_key=key), payload=False
        )
        label = f"Jobs with the ordering key {key}"
    elif kind:
        jobs = view.reader.jobs.find(JobFilter((kind,)), limit=ROWS, payload=False)
        label = LABELS[kind].name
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
        "letter_id": row["letter_id"],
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
