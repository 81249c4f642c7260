"""The list and detail pages for causes and dead letters."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from harness.arguments.message import find_attachments
from harness.core.text import pluralize, short_type
from harness.failures.failure import Reason
from harness.failures.frames import application_frames
from harness.failures.reasons import (
    ADVICE,
    CHECK_BEFORE_REPLAY,
    EXCLUDED_FROM_BULK,
    IF_KEY_WAS_SENT,
    NOT_EDITABLE,
    VANISHED,
    WRITES_ONCE,
    advice_for,
    is_tracked,
    is_unbuilt_callback,
)
from harness.ops.access.identity import Permission
from harness.ops.admin import Admin
from harness.ops.console.format import build_url, in_one_line, number, truncate
from harness.ops.console.summaries import (
    PROBE,
    FailureSummary,
    StatusLabel,
    describe_job,
    find_edit,
    get_cause_status,
    get_external_key,
    get_letter_status,
    has_probe_worked,
    is_urgent,
    summarize_cause,
    summarize_letter,
)
from harness.ops.console.view import ROWS, Button, Rendering, View
from harness.ops.console.views.editing import build_fields
from harness.ops.jobs.timeline import Step, dead_letter_steps, failure_steps
from harness.ops.letters.bulk import MAX_BULK
from harness.ops.letters.bulk_operations import stamp
from harness.ops.letters.bulk_queries import ActState, BulkAct
from harness.ops.letters.cause_queries import STILL_FAILING, Cause, State
from harness.ops.letters.messages import CauseMessages
from harness.ops.letters.queues import ReplayQueues
from harness.ops.letters.reading import MAX_COUNT
from harness.ops.letters.retry_reading import RetryReader
from harness.ops.records import Details, Page, Row
from harness.ops.request import read_number, read_seconds
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter

#: Choices of the "since" filter, in seconds.
SINCE = {"3600": "Last hour", "86400": "Last 24 hours", "604800": "Last 7 days"}
#: Choices for the duration of a pause, mute or postponement, in seconds.
UNTIL = (("3600", "In 1 hour"), ("28800", "In 8 hours"), ("86400", "In 24 hours"), ("604800", "In 7 days"))
#: The filters of the list of causes, which a cause's page keeps, and those of the list of dead letters.
CAUSE_FILTERS = ("job", "reason", "tenant", "since", "q")
LETTER_FILTERS = (*CAUSE_FILTERS, "correlation", "cause")
#: Maximum length of an error in a list.
MAX_ERROR_LENGTH = 240


# -- lists -------------------------------------------------------------------------------------------------------------


def causes(view: View) -> Rendering:
    """List causes, most urgent first."""
    which = view.query.get("which", "")
    reason = view.choice("reason", Reason)
    offset = view.number("from") or 0
    find = partial(
        view.causes.find,
        task=view.query.get("job") or None,
        reason=reason,
        tenant=get_tenant(view),
        words=view.query.get("q") or None,
        newer=_parse_since(view),
    )
    muted = None if view.query.get("q") and which != "muted" else which == "muted"  # a search finds muted causes too
    found = find(muted=muted, closed=which == "closed", limit=ROWS + 1, offset=offset)
    if offset and not found:  # this page's causes have all been closed
        offset = 0
        muted = (
            None if view.query.get("q") and which != "muted" else which == "muted"
        )  # a search finds muted causes too
    found = find(muted=muted, closed=which == "closed", limit=ROWS + 1, offset=0)
    nothing = _empty_message(view, "cause")
    shown = found[:ROWS]
    more = len(found) > ROWS
    bars = view.causes.bars(shown, get_tenant(view))
    filtered = bool(view.filters(*CAUSE_FILTERS))
    total = sum(cause.open for cause in shown)
    plus = " or more" if more or offset else ""
    heading = f"{pluralize(total, 'dead letter')}{plus}, {pluralize(len(shown), 'cause')}"
    if which == "closed":
        heading = f"{pluralize(len(shown), 'closed cause')}{plus}"
    elif which == "muted":
        heading = f"{pluralize(len(shown), 'muted cause')}{plus}"
    elif not (shown or offset) and find(muted=True, limit=1):
        heading = "Only muted causes"
        nothing = "Their dead letters are still open. See the Muted tab."
    elif not shown:
        heading = "No dead letter matches" if filtered or view.scope_warning else "No dead letters"
    # A cause stores only its latest error, so older dead letters can match even if no cause does.
    matches = None
    if view.query.get("q"):
        matches = view.reader.letters.find(matching(view), limit=1, payload=False)
        heading = heading if shown or not (matches.rows or matches.truncated) else "No cause matches"
    lead = f"Failed {view.noun}s are kept with their messages until they are replayed or discarded."
    model = {
        "heading": heading,
        "lead": lead,
        "causes": [_listed(view, cause, bars.get(cause.id, [])) for cause in shown],
        "pages": Pages(
            view.link(**{"from": offset - ROWS if offset > ROWS else None}) if offset else "",
            view.link(**{"from": offset + ROWS}) if more else "",
        ),
        "nothing": nothing,
        "matches": matches,
        "matches_url": build_url("/dead-letters", view.here.query, **{"from": None}),
    }
    return Rendering("causes.html", model | _build_list_controls(view, which or "causes", filtered), "dead-letters")


def matching(view: View, at: datetime | None = None) -> Filter:
    """Build a filter from the URL. `at` anchors relative times to when the list was rendered."""
    since = _parse_since(view)
    which = Filter(
        task=view.query.get("job") or None,
        reason=view.choice("reason", Reason),
        tenant=get_tenant(view),
        error=view.query.get("q") or None,
        correlation_id=view.query.get("correlation") or None,
        newer=since if since and at is None else None,
        since=at - timedelta(seconds=since) if since and at else None,
        unresolved=view.query.get("which") != "closed",
    )
    if (cause_id := read_number(view.query.get("cause"), "cause")) is None:
        return which
    found = view.causes.get(cause_id)
    return replace(which, consumer=found.consumer, reason=which.reason or found.reason, fingerprint=found.fingerprint)


def letters(view: View) -> Rendering:
    """List dead letters, newest first."""
    asked = view.chosen if view.do == "discard-chosen" else {}
    job = view.query.get("job")
    correlation = view.query.get("correlation")
    closed = view.query.get("which") == "closed"
    which = matching(view)
    page = _find_page(view, which, ROWS)
    filtered = bool(view.filters(*LETTER_FILTERS))
    choose = not closed and (view.may("replay") or view.may("discard"))
    # Only the bulk form has the checkbox that confirms the replay of swallowed errors.
    needs_bulk = page.truncated or page.total > len(page.rows) or which.reason is Reason.swallowed
    more = choose and view.may("bulk") and needs_bulk
    count = f"more than {number(MAX_COUNT)} dead letters" if page.truncated else pluralize(page.total, "dead letter")
    of = f" of {job}" if job else f" with the correlation ID {correlation}" if correlation else ""
    of += " with this cause" if which.fingerprint is not None else ""
    queues = _find_queues(view, page.rows)
    ids = [row.id for row in page.rows]
    reasons = {row.reason for row in page.rows}
    model = {
        "heading": (count[0].upper() + count[1:] + of) if page.rows else "No dead letter matches",
        "lead": "Newest first. Select rows to replay or discard them." if page.rows else "",
        "letters": build_rows(view, page.rows, by_error=True),
        "asked": asked,
        "warning": view.reader.letters.get_replay_warning(ids),
        "queues": queues,
        "can_redirect": view.may("edit") and _is_misrouted(queues, reasons),
        "cause_id": view.number("cause"),
        "cause_filters": view.filters(*CAUSE_FILTERS),
        "clears_limits": _offer_current_limits(view.reader, reasons, ids),
        "errors": view.reader.letters.distinct_errors([*asked]) if asked else [],
        "second": "Error",
        "with_tenant": len({row.tenant for row in page.rows}) > 1,
        "choose": choose,
        "choose_all": f"Select all{'' if page.truncated else f' {number(page.total)}'} that match" if more else "",
        "all": _all(view) if more and view.do in ("all", "replay-all", "discard-all") else None,
        "active_bulk": active_bulk(view),
        "pages": _pages(view, page),
        "nothing": _empty_message(view, "dead letter"),
    }
    return Rendering("letters.html", model | _build_list_controls(view, "letters", filtered), "dead-letters")


def _find_page(view: View, which: Filter, limit: int) -> Page:
    """Return the page that the URL names, or the nearest one if its dead letters have all been closed."""
    find = partial(view.reader.letters.find, which, limit=limit)
    before, after = view.number("before"), view.number("after")
    page = find(before=before, after=after)
    if page.rows or page.older or page.newer or not page.total:
        return page
    return replace(find(after=before - 1), older=None) if before else find()


def _all(view: View) -> dict[str, Any]:
    """Prepare a bulk action on every pending match."""
    at = datetime.now(UTC)
    found = _preview(view, matching(view, at), view.do.rpartition("-")[0])
    count = number(found["count"])
    whole = "The oldest" if found["count"] == MAX_BULK else "All"
    buttons = [Button("replay-all", f"Replay {count}…", asks=True)] if view.may("replay") else []
    if view.may("discard"):
        buttons.append(Button("discard-all", f"Discard {count}…", asks=True, apart=bool(buttons)))
    return found | {
        "label": f"{whole} {count} that match",
        "acts": buttons if found["count"] else [],
        "do": view.asks(buttons),
        "fields": found["fields"] | {"at": at.isoformat()},
    }


@dataclass(frozen=True, slots=True)
class Pages:
    """Links to the adjacent pages, or ""."""

    newer: str
    older: str
    note: str = ""


def _pages(view: View, page: Page) -> Pages:
    note = "" if page.newer is None and page.older is None else f"{len(page.rows)} of {number(page.total)}"
    return Pages(
        view.link(before=None, after=page.newer) if page.newer is not None else "",
        view.link(before=page.older, after=None) if page.older is not None else "",
        note + (" or more" if note and page.truncated else ""),
    )


def _listed(view: View, cause: Cause, bars: Sequence[int]) -> dict[str, Any]:
    return {
        "id": cause.id,
        "href": build_url(f"/causes/{cause.id}", view.filters(*CAUSE_FILTERS)),
        "title": get_title(cause),
        "summary": advice_for(
            cause.reason, cause.consumer, fingerprint=cause.fingerprint, failures=[{"error_type": cause.error_type}]
        ).said,
        "status": _brief(get_cause_status(cause, view.clock, bars), cause),
        "urgent": is_urgent(cause, view.reader.harness.settings),
        "bars": bars,
        "open": cause.open,
        "died_at": cause.died_at,
        "muted": cause.muted_until,
    }


def _brief(status: StatusLabel, cause: Cause) -> StatusLabel:
    """Return a status for the list, without a quiet cause's time, which has its own column."""
    return replace(status, brief="") if cause.state is State.quiet else status


def get_title(cause: Cause) -> str:
    """Return the task name and the start of the newest error."""
    return f"{cause.task}: {name_error(cause)}"


def name_error(failure: Cause | Row) -> str:
    """Return an error's class and the start of its message, which may say little alone, as a KeyError's does."""
    return ": ".join(filter(None, (short_type(failure.error_type), first_line(failure.error_message))))


def first_line(error: str | None) -> str:
    """Return the first line of an error, truncated."""
    return truncate((error or "").strip().partition("\n")[0], MAX_ERROR_LENGTH)


def build_rows(view: View, rows: Sequence[Row], *, by_error: bool) -> list[dict[str, Any]]:
    """Return the rows of a list of dead letters, which shows either their errors or their arguments."""
    successions = view.reader.letters.find_successions(rows)
    return [
        {
            "id": row.id,
            "seen": count_failed_replays(row),
            "job_id": row.job_id or f"dead letter {row.id}",
            "second": name_error(row) if by_error else in_one_line(view.name_arguments(row.task, row.arguments)),
            "tenant": row.tenant,
            "died_at": row.died_at,
            "status": _label_row(row, successions.get(row.id)),
        }
        for row in rows
    ]


def count_failed_replays(row: Row) -> int:
    """Return the count that a selected row carries. Unlike `replays`, it changes when a running replay fails."""
    return row.replays - (row.status == "replayed")


def _label_row(row: Row, succession: str | None) -> StatusLabel | None:
    if succession is not None:
        return StatusLabel("Replaced" if succession == Action.edited else "Closed", "")
    if row.status == "replayed" and is_tracked(row.consumer):
        return StatusLabel("Replayed" if row.replays else "Withdrawn", "")
    if row.resolved_at is not None:
        return StatusLabel("Discarded", "") if row.status == "discarded" else StatusLabel("Succeeded", "green")
    if row.status == "replayed":
        return StatusLabel("Replaying", "")
    return StatusLabel("Failed again", "red") if row.replays else None


def _empty_message(view: View, what: str) -> str:
    if view.query.get("which") == "muted" and not view.filters(*CAUSE_FILTERS):
        return "No cause is muted."
    if words := view.query.get("q"):
        where = "latest error" if what == "cause" else "error"
        return f"No {what} in this list has “{truncate(words, 80)}” in its {where}."
    if view.filters("job", "reason", "tenant", "since", "correlation"):
        return f"No {what} matches the filter."
    return f"No open {what}s{'' if view.reader.sees_everything else ' are visible to you'}."


def _build_list_controls(view: View, here: str, filtered: bool) -> dict[str, Any]:
    """Build the tabs and the filter form, preserving the selection."""
    query = view.filters(*CAUSE_FILTERS)
    # These filters have no field, and no list of causes applies them.
    fixed = view.filters("correlation", "cause") if here == "letters" else {}
    tabs = [
        ("causes", "By cause", build_url("/causes", query)),
        ("letters", "All", build_url("/dead-letters", query | fixed)),
        ("muted", "Muted", build_url("/causes", query, which="muted")),
        ("closed", "Closed", build_url("/causes", query, which="closed")),
    ]
    if "correlation" in fixed:
        tabs = [tab for tab in tabs if tab[0] == "letters"]
    jobs, tenants, _ = view.causes.names()
    since = [("", "Any time"), *SINCE.items()]
    kept = view.filters("which")
    return {
        "tabs": [{"text": text, "href": href, "here": name == here} for name, text, href in tabs],
        "kept": kept | fixed,
        "search": {"name": "q", "value": view.query.get("q", ""), "text": "Text in the error, e.g. ledger-api"}
        if view.may("view_payload")
        else None,
        "picks": [
            pick(view, "job", view.noun.capitalize(), [("", f"All {view.noun}s"), *((job, job) for job in jobs)]),
            pick(view, "reason", "Reason", [("", "All reasons"), *((str(r), ADVICE[r].said) for r in Reason)]),
            *([pick(view, "tenant", "Tenant", [("", "All tenants"), *((t, t) for t in tenants)])] if tenants else []),
            pick(view, "since", "Since", since),
        ],
        "filtered": filtered,
        "clear": build_url(view.here.path, kept),
    }


def pick(view: View, name: str, label: str, choices: list[tuple[str, str]]) -> dict[str, Any]:
    """Build a select box that includes the URL's current value."""
    value = view.query.get(name, "")
    if value and value not in [each for each, _ in choices]:
        choices = [*choices, (value, value)]
    return {"name": name, "label": label, "choices": tuple(choices), "value": value}


# -- one cause ---------------------------------------------------------------------------------------------------------


def cause(view: View, cause_id: int) -> Rendering:
    """Show one cause, or its part of the tenant that the list was filtered by."""
    tenant = get_tenant(view)
    filters = view.filters(*CAUSE_FILTERS)
    found = view.causes.get(cause_id, tenant)
    bars = view.causes.bars([found], tenant).get(found.id, [])
    status = get_cause_status(found, view.clock, bars)
    summary = advise(view, found)
    which = replace(cause_filter(view, found), unresolved=found.state is not State.closed)
    page = _find_page(view, which, ROWS // 2)
    affected = view.causes.affected(found, tenant)
    operation = active_bulk(view) or _find_unfinished_bulk(view, found)
    is_replaying = operation is not None and operation.state is ActState.running
    oldest = _select_oldest(view, found) if view.may("replay") else []
    buttons = get_cause_buttons(view, found, summary.is_safe and not found.retries, oldest, is_replaying=is_replaying)
    queues = view.reader.letters.find_queues([letter_id for letter_id, _ in oldest])
    if view.may("edit") and found.pending and not is_replaying and _is_misrouted(queues, {found.reason}):
        redirect = Button(
            "redirect", "Replay to another queue…", href=build_url("/dead-letters", filters, cause=found.id)
        )
        buttons.insert(sum(button.name.startswith(("probe", "replay")) for button in buttons), redirect)
    notes = get_note_buttons(view, found)
    hours = [f"{view.clock.local(view.clock.now - timedelta(hours=ago)):%H:%M}" for ago in (3, 2, 1)]
    asked = view.asks([*buttons, *notes])
    readable = [row.id for row in page.rows if row.error_message is not None]
    example = view.reader.letters.record(readable[0]) if readable else None
    model = {
        "example": example,
        "frames": application_frames(example.traceback) if example else "",
        "preview": _preview(view, which, asked) if asked in ("replay", "discard") else None,
        "cause": found,
        "filters": filters,
        "error": name_error(found),
        "status": status,
        "summary": summary,
        "bars_now": bars or [0],
        "urgent": is_urgent(found, view.reader.harness.settings),
        "hours": hours,
        "acts": buttons,
        "do": asked,
        "active_bulk": operation,
        "queues": queues,
        "messages": CauseMessages(view.reader, view.causes).summarize(found, tenant=tenant) if found.open > 1 else None,
        "writes_once": WRITES_ONCE,
        "permission_hint": permission_hint(view, "replay") if found.pending else "",
        "notes": notes,
        "until": UNTIL,
        "affected": affected if affected != [(None, found.open)] else [],
        "history": _build_cause_history(found),
        "letters": build_rows(view, page.rows, by_error=False),
        "second": "Arguments",
        "with_tenant": len({row.tenant for row in page.rows}) > 1,
        "choose": False,
        "pages": _pages(view, page),
    }
    return Rendering("cause.html", model, "dead-letters")


def advise(view: View, found: Cause) -> FailureSummary:
    """Summarise a cause, with advice that this user can follow."""
    harness = view.reader.harness
    atomic, external = harness.is_atomic(found.task), harness.is_external(found.task)
    return summarize_cause(found, atomic=atomic, external=external, may_probe=view.may("replay") and view.may("bulk"))


def get_tenant(view: View) -> str | None:
    """Return the tenant by which the page is filtered."""
    return view.query.get("tenant") or None


def cause_filter(view: View, cause: Cause) -> Filter:
    """Return the filter that selects the dead letters on a cause's page."""
    return Filter(consumer=cause.consumer, reason=cause.reason, fingerprint=cause.fingerprint, tenant=get_tenant(view))


def select_probe(view: View, found: Cause) -> list[tuple[int, int]]:
    """Return the ID and replay count of the oldest dead letters that this user may replay in bulk."""
    return view.reader.narrowed(Permission.replay, Permission.bulk).letters.select_pending(
        cause_filter(view, found), PROBE
    )


def _select_oldest(view: View, found: Cause) -> list[tuple[int, int]]:
    """Return what a button without a confirmation would replay: a probe, or the only pending dead letter."""
    if found.pending > PROBE and view.may("bulk"):
        return select_probe(view, found)
    return view.reader.letters.select_pending(cause_filter(view, found), PROBE)


def _offer_current_limits(admin: Admin, reasons: set[str], ids: Sequence[int]) -> bool | None:
    """Return whether to tick the box that clears these dead letters' time limits, or None to leave it out."""
    if Reason.timed_out not in reasons:
        return None
    return len(reasons) == 1 and admin.letters.has_raised_limits(ids)


def _preview(view: View, which: Filter, action: str) -> dict[str, Any]:
    """Select what a bulk action would change, and return its distinct errors and the form fields that pin it."""
    scope = view.reader.narrowed(*[Permission(action)] if action else [])
    if action and view.may("bulk"):
        scope = scope.narrowed(Permission.bulk)
    found = scope.bulk.preview(action, which)
    return {name: getattr(found, name) for name in ("count", "fields", "errors", "warning", "queues")} | {
        "clears_limits": _offer_current_limits(scope, found.reasons, found.ids),
        "is_finished": which.reason is Reason.swallowed,
    }


def _find_queues(view: View, rows: Sequence[Row]) -> ReplayQueues:
    """Return the queues to which a replay would send these dead letters."""
    return view.reader.letters.find_queues([row.id for row in rows] if view.may("replay") else ())


def _is_misrouted(queues: ReplayQueues, reasons: set[str]) -> bool:
    """Return whether the page's advice mentions a replay to another queue."""
    return bool(queues.names) and (bool(queues.unread) or Reason.unknown_task in reasons)


def active_bulk(view: View) -> BulkAct | None:
    """Return the bulk operation that was started from this page."""
    number = view.number("act")
    return next(iter(view.reader.bulk.find(number)), None) if number is not None else None


def _find_unfinished_bulk(view: View, found: Cause) -> BulkAct | None:
    """Return the newest operation on a cause that is still running, or whose jobs are."""
    own = (each for each in view.reader.bulk.find(limit=10) if each.cause_id == found.id)
    return next((each for each in own if each.state is ActState.running or each.replayed), None) if found.open else None


def get_cause_buttons(
    view: View, found: Cause, safe: bool, oldest: Sequence[tuple[int, int]] = (), *, is_replaying: bool = False
) -> list[Button]:
    """Return a cause's buttons. Jobs that could take effect twice are never replayed without a confirmation.

    A button without one replays the `oldest` dead letters. `is_replaying` means that a bulk operation is still running.
    """
    buttons = []
    bulk = view.may("bulk")
    left = found.pending
    clears_limits = None
    if found.reason is Reason.timed_out:
        clears_limits = view.reader.letters.has_raised_limits([letter_id for letter_id, _ in oldest])
    fields = {"stamp": stamp(oldest)}
    at_once = Button("probe", f"Replay {PROBE} as a probe", first=safe, fields=fields, clears_limits=clears_limits)
    may_replay = left and view.may("replay") and not is_replaying
    may_replay = may_replay and not is_unbuilt_callback(found.reason, found.fingerprint)
    if may_replay and found.reason is Reason.swallowed and bulk:
        buttons.append(Button("replay", "Replay…" if left == 1 else f"Replay all {number(left)}…", asks=True))
    elif may_replay and found.reason not in EXCLUDED_FROM_BULK:
        if left == 1:
            buttons.append(replace(at_once, name="replay-one", text="Replay"))
        elif bulk:
            worked = has_probe_worked(found)
            if left > PROBE and not worked:
                buttons.append(at_once)
            text = f"Replay the other {number(left)}…" if worked else f"Replay all {number(left)}…"
            buttons.append(Button("replay", text, asks=True, first=safe and (worked or left <= PROBE)))
    if (is_replaying or _is_active(view, found)) and view.may("steer") and view.may("platform"):
        buttons.append(Button("pause", f"Pause the {view.noun}…", asks=True))
    if left and view.may("discard") and (bulk or left == 1):
        text = "Discard…" if left == 1 else f"Discard all {number(left)}…"
        buttons.append(Button("discard", text, asks=True, apart=bool(buttons)))
    return buttons


def _is_active(view: View, found: Cause) -> bool:
    """Return whether a cause's jobs are failing or being replayed. A slow replay often has none in flight."""
    if found.state in (State.still_failing, State.failed_again) or found.replaying:
        return True
    return bool(found.pending and found.succeeded_at and view.clock.age(found.succeeded_at) < STILL_FAILING)


def get_note_buttons(view: View, found: Cause) -> list[Button]:
    """Return the note and mute buttons."""
    if not view.may("replay"):
        return []
    mute = Button("unmute", "Unmute") if found.muted_until else Button("mute", "Mute…", asks=True)
    return [Button("note", "Add a note…", asks=True), *[mute] * view.reader.triage.may_mute]


def permission_hint(view: View, permission: str) -> str:
    """Return a sentence that names a missing permission, or ""."""
    if view.may(permission):
        return ""
    return f"You cannot {permission} dead letters. This requires the permission {permission}."


def _build_cause_history(found: Cause) -> list[dict[str, Any]]:
    history = []
    if found.first_at:
        history.append({"at": found.first_at, "what": "Began to fail", "kind": "bad"})
    for note in found.notes:
        at = datetime.fromisoformat(note["at"])
        history.append({"at": at, "what": f"{note['by']}: “{note['text']}”", "kind": ""})
    if found.succeeded_at:
        # A tracked task's dead letter is resolved when it is published, whatever its outcome.
        noun, what, kind = ("task", "sent again", "") if is_tracked(found.consumer) else ("job", "resolved", "good")
        what = "sent again or withdrawn" if found.error_type == VANISHED else what
        history.append({"at": found.succeeded_at, "what": f"{pluralize(found.resolved, noun)} {what}", "kind": kind})
    return sorted(history, key=lambda each: each["at"])


# -- one dead letter ---------------------------------------------------------------------------------------------------


def letter(view: View, letter_id: int, *, reveal: bool = False, diff: list[dict[str, str]] | None = None) -> Rendering:
    """Show one dead letter."""
    found = view.reader.letters.get(letter_id, reveal=reveal)
    row = found.row
    cause = view.causes.of(row)
    behind = _behind(view, row.id) if found.blocks else 0
    summary = summarize_letter(found, atomic=view.reader.harness.is_atomic(row.task))
    failures = found.failures
    queues = _find_queues(view, [] if found.fence == "done" else [row])
    overtakes = bool(row.ordering_key) and found.fence != "done" and view.reader.letters.would_overtake([row.id])
    is_misrouted = _is_misrouted(queues, {row.reason})
    buttons = get_letter_buttons(view, found, summary.is_safe, is_misrouted=is_misrouted, overtakes=overtakes)
    retry = RetryReader(view.reader).of_letters({row.id: [row.id]}).get(row.id) if found.in_inbox else None
    model = {
        "letter": row,
        "details": found,
        "cause": cause,
        "error": name_error(row),
        "status": get_letter_status(found, view.clock, behind, cause, retry),
        "summary": summary,
        "key": get_external_key(found) if view.reader.harness.may_read_key(row.task) else None,
        "key_caveat": IF_KEY_WAS_SENT,
        "in_doubt": row.reason in CHECK_BEFORE_REPLAY and found.fence != "done",
        "overtakes": overtakes,
        "acts": buttons,
        "do": view.asks(buttons),
        "permission_hint": permission_hint(view, "replay") if row.resolved_at is None else "",
        "queues": queues,
        "behind": behind,
        "successor": describe_successor(view, found),
        "diff": diff,
        "fields": build_fields(view.reader.letters.form(row.id), view.given) if view.asks(buttons) == "change" else [],
        "attached": find_attachments(found.message) if found.message else [],
        "frames": application_frames(found.traceback),
        "worker": failures[-1].get("worker") if failures else None,
        "history": _build_letter_history(found),
    }
    return Rendering("letter.html", model, "dead-letters", has_secrets=reveal)


def describe_successor(view: View, found: Details) -> dict[str, str] | None:
    """Return the ID and the state of the job that has replaced an edited dead letter, if the user may see them."""
    edit = find_edit(found)
    if edit is None or not (job_id := edit["details"].get("job_id")):
        return None
    jobs = view.reader.tasks.read_stored(job_id, payload=False)
    return {"job_id": job_id, "state": describe_job(jobs[0], view.clock)[0] if jobs else "No record is left"}


def _behind(view: View, letter_id: int) -> int:
    """Count the jobs that a dead letter blocks."""
    keys = view.reader.jobs.blocked_keys(limit=MAX_COUNT)
    return next((key["waiting"] for key in keys if key["letter_id"] == letter_id), 0)


def get_letter_buttons(
    view: View, found: Details, safe: bool, *, is_misrouted: bool = False, overtakes: bool = False
) -> list[Button]:
    """Return a dead letter's buttons."""
    row = found.row
    if row.resolved_at is not None or found.in_inbox:
        return []
    buttons = []
    may = partial(view.reader.may, tenant=row.tenant)
    if row.reason in CHECK_BEFORE_REPLAY and found.fence != "done":
        if may(Permission.discard):
            buttons.append(Button("there", "It took effect…", asks=True))
        if may(Permission.replay):
            buttons.append(Button("absent", "It did not…", asks=True))
        return [*buttons, Button("leave", "Not sure: leave it open", href="/causes")] if buttons else []
    if is_unbuilt_callback(row.reason, row.fingerprint) and found.fence != "done":  # there is no message to replay
        return [Button("discard", "Discard…", asks=True)] if may(Permission.discard) else []
    if may(Permission.replay) and row.reason == Reason.conflict and found.fence != "done":
        buttons.append(Button("beside", "Run it as well…", asks=True))
    elif may(Permission.replay) and row.reason == Reason.swallowed:
        buttons.append(Button("rerun", "Run it again…", asks=True))
    elif may(Permission.replay) and overtakes:
        buttons.append(Button("overtake", "Replay out of order…", asks=True))
    elif may(Permission.replay):
        clears_limits = _offer_current_limits(view.reader, {row.reason}, [row.id])
        replay = Button("replay", "Replay", first=safe, fields={"seen": row.replays}, clears_limits=clears_limits)
        buttons.append(replace(replay, can_redirect=is_misrouted and may(Permission.edit)))
    if may(Permission.edit) and may(Permission.view_payload) and row.known and row.reason not in NOT_EDITABLE:
        buttons.append(Button("change", "Edit and replay…", asks=True))
    if may(Permission.discard):
        buttons.append(Button("discard", "Discard…", asks=True, apart=bool(buttons)))
    return buttons


def _build_letter_history(found: Details) -> list[dict[str, Any]]:
    # Without their payload, failures have no class, which tells a lost run from a failed one.
    failures = list(found.failures)
    if failures:
        failures[-1] = {"error_type": found.row.error_type, **failures[-1]}
    steps = [*failure_steps(failures), *dead_letter_steps("dead letter", found.audit, found.lineage)]
    return [describe_step(step) for step in sorted(steps, key=lambda step: step.at)]


def describe_step(step: Step) -> dict[str, Any]:
    """Return an event of a timeline."""
    what = step.what[:1].upper() + step.what[1:]
    return {"at": step.at, "what": what, "kind": step.tone, "error": truncate(step.error, 300)}


def _parse_since(view: View) -> float | None:
    text = view.query.get("since", "")
    return None if text in ("", "all") else read_seconds(text, "since")
