"""Handle the pages' forms. Each handler parses its fields and calls `Admin`, which authorises and audits."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from harness.core.durations import format_duration
from harness.core.errors import (
    AlreadyReplayed,
    DeadLetterChanged,
    DeadLetterClosed,
    InvalidPayload,
    NotWaiting,
    Refused,
    UsageError,
)
from harness.core.text import pluralize
from harness.failures.reasons import EXCLUDED_FROM_BULK
from harness.maintenance.replay import Result, check_reason
from harness.ops.access.identity import Permission
from harness.ops.console.summaries import PROBE, find_edit
from harness.ops.console.view import ROWS, Notice, Rendering, View
from harness.ops.console.views import job_list
from harness.ops.console.views.editing import build_diff, list_literals, parse_arguments
from harness.ops.console.views.letters import (
    CAUSE_FILTERS,
    LETTER_FILTERS,
    UNTIL,
    cause_filter,
    count_failed_replays,
    letter,
    letters,
    matching,
    select_probe,
)
from harness.ops.errors import NotFound, requiring_audit
from harness.ops.jobs import steer
from harness.ops.jobs.limits import build_allowance
from harness.ops.jobs.rescheduling import Rescheduled
from harness.ops.letters.bulk import MAX_BULK, FewerLeft
from harness.ops.letters.bulk_operations import check_stamp
from harness.ops.letters.bulk_queries import BulkRequest
from harness.ops.request import read_choice, read_number, read_rate, read_seconds, read_selection
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import Destination
from harness.store.pauses import What

Form = Mapping[str, str]
#: Takes the view, the form, and the ID in the path or the selected IDs.
Handler = Callable[[View, Form, Sequence[int]], str | Notice | Rendering]
_FIELDS = {"act", "once", "id", "reason", "seen", "newest", "at", "number", "rate", "stop", "until", "kind", "name"}
_FIELDS |= {"rerun_finished", "out_of_order", "current_limits", "to_queue", "stamp", "literal"}
_DONE = {"now": "made due now", "postpone": "postponed", "cancel": "cancelled"}
_NAVIGATION = {"do", "told", "act", "before", "after"}
#: The query parameters that each page's forms may be posted with.
_FILTERS = {
    "/dead-letters": {"which", *LETTER_FILTERS},
    "/causes/{id}": {*CAUSE_FILTERS},
    "/jobs": {"id", "state", *job_list.FILTERS},
    "/inbox": {"key", "for"},
}


def submit(view: View, form: Form, ids: Sequence[str]) -> str | Notice | Rendering:
    """Run a form's action, and return its notice, the key of one, or a page that asks for confirmation."""
    page, _, number = view.path.strip("/").partition("/")
    route = f"/{page}/{{id}}" if number else f"/{page}"
    handler = HANDLERS.get(route, {}).get(form.get("act", ""))
    if handler is None or len(number) > 18:
        raise NotFound("No such action.")
    fields = _FIELDS | {"jobs": {"task"}, "limits": {"key", "concurrency", "burst"}}.get(page, set())
    unknown = view.query.keys() - _NAVIGATION - _FILTERS.get(route, set())
    unknown |= {name for name in form.keys() - fields if not name.startswith(("argument.", "remove."))}
    if unknown:
        raise UsageError(f"Unknown parameters: {', '.join(sorted(unknown))}. Nothing was done.")
    view.chosen = read_selection(ids)
    return handler(view, form, [int(number)] if number else [*view.chosen])


def rejection(view: View, error: Refused | InvalidPayload) -> Notice:
    """Build the notice for a rejected action, naming the operator who acted first if there is one."""
    match error:
        case InvalidPayload():
            return Notice(str(error).partition(": ")[2], "Invalid arguments.", "amber")
        case PartlyDone():
            return Notice(str(error), "Some were skipped.", "amber")
        case FewerLeft():
            return Notice(f"Some were handled in the meantime. {error}", "The list has changed.", "amber")
        case AlreadyReplayed() | DeadLetterChanged() | DeadLetterClosed():
            number = view.path.rpartition("/")[2]
            if view.path.startswith("/dead-letters/") and number.isdecimal():
                found = view.reader.letters.get(int(number), payload=False)
                if edit := find_edit(found):
                    before = format_duration(view.clock.age(edit["at"]))
                    return Notice(f"{edit['actor']} edited this dead letter {before} before you. Only that edit runs.")
                if found.reviewer is not None and found.reviewed_at is not None:
                    did = "discarded" if found.row.status == "discarded" else "replayed"
                    before = format_duration(view.clock.age(found.reviewed_at))
                    if found.row.status == "pending_review":
                        rest = f"{found.reviewer} {did} this dead letter {before} before you. It has failed again."
                        return Notice(f"{rest} Nothing was done.", colour="amber")
                    then = "It runs once." if did == "replayed" else "It will not run."
                    return Notice(f"{found.reviewer} {did} this dead letter {before} before you. {then}")
            return Notice(str(error), "Nothing was done.", "amber")
    return Notice(str(error), "Nothing was done.", "red")


class PartlyDone(Refused):
    """Some of the selected dead letters were left unchanged."""


def _number(form: Form, name: str) -> int | None:
    return read_number(form.get(name), name)


def _until(form: Form) -> float:
    return read_seconds(form.get("until") or UNTIL[0][0], "until")


def _destination(form: Form) -> Destination:
    return Destination(
        queue=form.get("to_queue", "").strip() or None, current_limits=form.get("current_limits") == "on"
    )


# -- one dead letter ---------------------------------------------------------------------------------------------------


def _replay(view: View, form: Form, ids: Sequence[int], *, no_effect: bool = False) -> str:
    reason = form.get("reason") or None
    seen = _number(form, "seen")
    is_confirmed = form.get("rerun_finished") == "on"
    return str(
        view.reader.review.replay(
            ids[0],
            reason,
            seen=seen,
            to=_destination(form),
            rerun_finished=is_confirmed,
            no_effect=no_effect,
            out_of_order=form.get("out_of_order") == "on",
        )
    )


def _replay_with_reason(view: View, form: Form, ids: Sequence[int]) -> str:
    check_reason(form.get("reason", ""))
    return _replay(view, form, ids)


def _replay_without_effect(view: View, form: Form, ids: Sequence[int]) -> str:
    check_reason(form.get("reason", ""))
    return _replay(view, form, ids, no_effect=True)


def _discard(view: View, form: Form, ids: Sequence[int]) -> str:
    return str(view.reader.review.discard(ids[0], form.get("reason", ""), seen=_number(form, "seen")))


def _reveal(view: View, form: Form, ids: Sequence[int]) -> Rendering:
    return letter(view, ids[0], reveal=True)


def _review(view: View, form: Form, ids: Sequence[int]) -> Rendering:
    """Validate the edited arguments and show the differences. Nothing is sent yet."""
    original = view.reader.letters.form(ids[0])
    arguments = parse_arguments(original, form)
    view.reader.review.validate_edit(ids[0], arguments, list_literals(arguments, form))
    view.given = form
    return letter(view, ids[0], diff=build_diff(original, arguments))


def _revise(view: View, form: Form, ids: Sequence[int]) -> Rendering:
    """Return from the review to the form, with what was typed."""
    view.reader.require(Permission.view_payload, Permission.edit)
    view.given = form
    view.query = {**view.query, "do": "change"}
    return letter(view, ids[0])


def _change(view: View, form: Form, ids: Sequence[int]) -> str:
    arguments = parse_arguments(view.reader.letters.form(ids[0]), form)
    literal = list_literals(arguments, form)
    view.reader.review.edit(
        ids[0],
        arguments,
        form.get("reason", ""),
        literal=literal,
        out_of_order=form.get("out_of_order") == "on",
        seen=_number(form, "seen"),
    )
    return "changed"


# -- selected dead letters ---------------------------------------------------------------------------------------------


def _check_selection(ids: Sequence[int], what: str = "dead letters") -> None:
    if not 0 < len(ids) <= ROWS:
        raise Refused(f"Select between 1 and {ROWS} {what}.")


def _run_each(view: View, action: Callable[..., object]) -> None:
    """Run `replay_many` or `discard_many`, and raise unless it succeeded for every dead letter.

    The skipped ones that are pending stay selected, as the page with the error shows them.
    """
    results: dict[int, Result | Exception] = {}
    with requiring_audit():
        action(progress=results.__setitem__)
        errors = [each for each in results.values() if isinstance(each, Exception)]
        if skipped := tuple(letter_id for letter_id, each in results.items() if isinstance(each, Refused)):
            view.chosen = dict(view.reader.letters.select_pending(Filter(ids=skipped), len(skipped)))
        if len(errors) == len(results):
            raise errors[0]
    if errors:
        why = errors[0] if isinstance(errors[0], Refused) else "See the console's log."
        raise PartlyDone(f"{len(errors)} of {pluralize(len(results), 'dead letter')} did not change. {why}")


def _replay_chosen(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.require(Permission.replay)
    _check_selection(ids)
    rows = view.reader.letters.find(Filter(ids=tuple(ids)), payload=False).rows
    if risky := [str(row.id) for row in rows if row.reason in EXCLUDED_FROM_BULK]:
        which = ", ".join(risky[:3]) + (", …" if len(risky) > 3 else "")
        raise Refused(f"These may take effect a second time: {which}. Review them individually.")
    reason = form.get("reason") or None
    # A list counts only the replays that have failed. One that still waits is unchanged, and `to` can move it.
    unchanged = {row.id: row.replays for row in rows if count_failed_replays(row) == view.chosen.get(row.id)}
    seen = view.chosen | unchanged
    _run_each(view, partial(view.reader.review.replay_many, ids, reason, seen=seen, to=_destination(form)))
    return "replaying"


def _ask_discard(view: View, form: Form, ids: Sequence[int]) -> Rendering:
    view.reader.require(Permission.discard)
    _check_selection(ids)
    view.query = {**view.query, "do": "discard-chosen"}
    return letters(view)


def _discard_chosen(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.require(Permission.discard)
    _check_selection(ids)
    _run_each(view, partial(view.reader.review.discard_many, ids, form.get("reason", ""), seen=view.chosen))
    return "discarding"


# -- bulk operations and causes ----------------------------------------------------------------------------------------


def _start_bulk(view: View, form: Form, ids: Sequence[int], wanted: BulkRequest, limit: int = MAX_BULK) -> str:
    """Start an operation on a cause, or on a list's filter, limited to the dead letters that the form showed."""
    view.reader.require(Permission(wanted.action), Permission.bulk)
    if view.path.startswith("/causes/"):
        which, wanted = cause_filter(view, view.causes.get(ids[0])), replace(wanted, cause_id=ids[0])
    else:
        which = matching(view, _rendered_at(form))
    if (to := _destination(form)).queue is not None:
        raise UsageError("A bulk operation cannot change the queue. Nothing was done.")
    wanted = replace(wanted, current_limits=to.current_limits)
    act_id = view.reader.bulk.start(
        wanted,
        replace(which, newest=_number(form, "newest")),
        expect=_number(form, "seen") or 0,
        limit=limit,
        seen_stamp=form.get("stamp"),
        rerun_finished=form.get("rerun_finished") == "on",
    )
    return f"act={act_id}"


def _rendered_at(form: Form) -> datetime:
    try:
        return datetime.fromisoformat(form.get("at", "")).astimezone(UTC)
    except ValueError, OverflowError:
        raise Refused("The form has no timestamp. Reload the page.") from None


def _probe(view: View, form: Form, ids: Sequence[int]) -> str:
    found = select_probe(view, view.causes.get(ids[0]))
    fields = {name: form.get(name, "") for name in ("current_limits", "stamp")} | {"seen": str(len(found))}
    return _start_bulk(view, fields, ids, BulkRequest("replay", "As a probe"), PROBE)


def _replay_all(view: View, form: Form, ids: Sequence[int]) -> str:
    rate = read_rate(number, "rate") if (number := _number(form, "rate")) else None
    stop_after = min(_number(form, "stop") or 0, MAX_BULK) or None
    return _start_bulk(view, form, ids, BulkRequest("replay", form.get("reason", "").strip() or None, rate, stop_after))


def _discard_all(view: View, form: Form, ids: Sequence[int]) -> str:
    seen = _number(form, "seen") or 0
    typed = form.get("number", "").replace(",", "").strip()
    if seen > 1 and typed != str(seen):
        raise Refused(f"Type {seen:,} to confirm the number of dead letters. You typed {typed or 'nothing'}.")
    if seen == 1 and view.path.startswith("/causes/") and not view.may("bulk"):
        return _discard_chosen(view, form, _choose_only_pending(view, form, ids[0]))
    return _start_bulk(view, form, ids, BulkRequest("discard", check_reason(form.get("reason", ""))))


def _replay_one(view: View, form: Form, ids: Sequence[int]) -> str:
    return _replay_chosen(view, form, _choose_only_pending(view, form, ids[0]))


def _choose_only_pending(view: View, form: Form, cause_id: int) -> list[int]:
    which = replace(cause_filter(view, view.causes.get(cause_id)), newest=_number(form, "newest"))
    if len(found := view.reader.letters.select_pending(which, 2)) != 1:
        raise Refused("This cause no longer has exactly one pending dead letter.")
    check_stamp(found, form.get("stamp"))
    view.chosen = dict(found)
    return [*view.chosen]


def _stop(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.bulk.stop(number := _number(form, "number") or 0)
    return f"act={number}"


def _note(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.triage.add_note(ids[0], form.get("reason", ""))
    return "noted"


def _mute(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.triage.mute(ids[0], form.get("reason", ""), _until(form))
    return "muted"


def _unmute(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.triage.mute(ids[0], "ended", 0.0)
    return "unmuted"


# -- waiting jobs ------------------------------------------------------------------------------------------------------


def _get_job_id(view: View, form: Form) -> str:
    """Return the ID of the page's job. Raises Refused if it has failed again since the form was shown."""
    job_id = view.query.get("id", "")
    if (seen := _number(form, "seen")) is not None:
        view.reader.steering.check_unchanged(job_id, form.get("task"), seen)
    return job_id


def _now(view: View, form: Form, ids: Sequence[int]) -> str | Notice:
    return _report_move("now", view.reader.steering.run_now([_get_job_id(view, form)], task=form.get("task")))


def _postpone(view: View, form: Form, ids: Sequence[int]) -> str | Notice:
    reason = check_reason(form.get("reason", ""))
    result = view.reader.steering.postpone([_get_job_id(view, form)], _until(form), reason, task=form.get("task"))
    return _report_move("postponed", result)


def _report_move(told: str, result: Rescheduled) -> str | Notice:
    if result.due and not result.changed:
        return Notice(result.warning, "Unchanged.", "amber")
    if not result.changed:
        raise NotWaiting(result.warning or "It is no longer waiting.")
    if result.warning:
        return Notice(result.warning, "Postponed." if told == "postponed" else "Made due.", "amber")
    return told


def _stop_job(view: View, form: Form, ids: Sequence[int]) -> str:
    return str(view.reader.steering.stop(_get_job_id(view, form), form.get("reason", ""), task=form.get("task")))


def _terminate(view: View, form: Form, ids: Sequence[int]) -> str:
    return str(view.reader.steering.terminate(_get_job_id(view, form), form.get("reason", ""), task=form.get("task")))


def _ask_jobs(action: str, view: View, form: Form, ids: Sequence[int]) -> Rendering:
    view.reader.require(Permission.steer)
    _check_selection(ids, "jobs")
    view.query = {**view.query, "do": f"{action}-chosen"}
    return job_list.job_list(view)


def _steer_chosen(action: str, view: View, form: Form, ids: Sequence[int]) -> Notice:
    view.reader.require(Permission.steer)
    _check_selection(ids, "jobs")
    return _steer_rows(action, view, form, ids)


def _steer_all(action: str, view: View, form: Form, ids: Sequence[int]) -> Notice:
    view.reader.require(Permission.steer, Permission.bulk)
    which = replace(job_list.matching(view), newest=_number(form, "newest"))
    seen = _number(form, "seen") or 0
    return _steer_rows(
        action, view, form, view.reader.steering.select_confirmed(which, seen, job_list.MAX_SELECTED[action])
    )


def _steer_rows(action: str, view: View, form: Form, ids: Sequence[int]) -> Notice:
    steering = view.reader.steering
    reason = form.get("reason", "")
    changed = steering.find_changed(view.chosen)
    ids = [row_id for row_id in ids if row_id not in changed]
    if action == "cancel":
        result = Rescheduled(steering.cancel_rows(ids, reason), [], "")
    elif action == "postpone":
        result = steering.reschedule_rows(ids, _until(form), check_reason(reason))
    else:
        result = steering.reschedule_rows(ids, None, reason.strip() or None)
    done = f"{pluralize(len(result.changed), view.noun)} {_DONE[action]}. {result.warning}".rstrip()
    skipped = {
        "had failed again since the list was shown": len(changed),
        "had been published, had started or had finished": len(ids) - len(result.changed) - len(result.kept),
    }
    if why := " ".join(f"{count:,} {text}." for text, count in skipped.items() if count):
        return Notice(f"{done} {why}", "Some were skipped.", "amber")
    if action == "cancel":
        return Notice(f"{done} They are dead letters now, and can be replayed.")
    return Notice(done, colour="amber" if result.warning else "")


def _pause(view: View, form: Form, ids: Sequence[int]) -> str:
    target = _pause_target({**form, "name": form.get("name", "").strip()})
    view.reader.pausing.pause(*target, form.get("reason", ""), until=_until(form) if form.get("until") else None)
    return "unknown-queue" if steer.get_pause_warning(view.reader.harness, *target) else "paused"


def _pause_job(view: View, form: Form, ids: Sequence[int]) -> str:
    return _pause(view, {**form, "kind": "job", "name": view.causes.get(ids[0]).task}, ids)


def _resume(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.pausing.resume(*_pause_target(form))
    return "resumed"


def _pause_target(form: Form) -> tuple[What, str]:
    return read_choice(form.get("kind", ""), "kind", What), form.get("name", "")


def _run(view: View, form: Form, ids: Sequence[int]) -> str:
    job_id = view.reader.system.run_scheduled(form.get("name", ""))
    return f"started={job_id}" if view.path == "/schedule" and view.may("view_payload") else "run"


def _drain(view: View, form: Form, ids: Sequence[int]) -> str | Notice:
    is_drained = form["act"] == "drain"
    view.reader.fleet.set_drained(form.get("name", ""), is_drained)
    if not is_drained and (warning := view.reader.pausing.describe_paused_queues()):
        return Notice(warning, "Resumed.", "amber")
    return "drained" if is_drained else "undrained"


# -- limits ------------------------------------------------------------------------------------------------------------


def _limit_target(view: View, form: Form) -> tuple[str, str | None]:
    name = form.get("name", "")
    key = form.get("key", "")
    limit = view.reader.limits.get_definitions().get(name)
    return name, key if key or (limit is not None and limit.key is not None and form.get("kind") == "keyed") else None


def _override(view: View, form: Form, ids: Sequence[int]) -> str:
    try:
        rate = form.get("rate", "").strip() or None
        numbers = build_allowance(_number(form, "concurrency"), rate, _number(form, "burst"))
        view.reader.limits.override(*_limit_target(view, form), numbers, form.get("reason", ""))
    except UsageError as error:
        raise Refused(str(error)) from None  # keeps the form open with its input
    return "overridden"


def _reset(view: View, form: Form, ids: Sequence[int]) -> str:
    view.reader.limits.reset(*_limit_target(view, form))
    return "reset"


#: Every form action, by page.
HANDLERS: dict[str, dict[str, Handler]] = {
    "/": {"stop": _stop},
    "/dead-letters/{id}": {
        "replay": _replay,
        "absent": _replay_without_effect,
        "beside": _replay_with_reason,
        "rerun": _replay,
        "overtake": _replay,
        "reveal": _reveal,
        "review": _review,
        "revise": _revise,
        "change": _change,
        "discard": _discard,
        "there": _discard,
    },
    "/dead-letters": {
        "replay-chosen": _replay_chosen,
        "ask-discard": _ask_discard,
        "discard-chosen": _discard_chosen,
        "replay-all": _replay_all,
        "discard-all": _discard_all,
        "stop": _stop,
    },
    "/causes/{id}": {
        "probe": _probe,
        "replay": _replay_all,
        "replay-one": _replay_one,
        "discard": _discard_all,
        "stop": _stop,
        "note": _note,
        "pause": _pause_job,
        "mute": _mute,
        "unmute": _unmute,
    },
    "/jobs": {
        "now": _now,
        "postpone": _postpone,
        "cancel": _stop_job,
        "stop": _stop_job,
        "terminate": _terminate,
        **{f"ask-{action}": partial(_ask_jobs, action) for action in ("postpone", "cancel")},
        **{f"{action}-chosen": partial(_steer_chosen, action) for action in job_list.MAX_SELECTED},
        **{f"{action}-all": partial(_steer_all, action) for action in job_list.MAX_SELECTED},
    },
    "/inbox": {"pause": _pause, "resume": _resume},
    "/limits": {"override": _override, "reset": _reset},
    "/workers": {"drain": _drain, "undrain": _drain},
    "/schedule": {"run": _run},
    "/system": {"run": _run},
}
