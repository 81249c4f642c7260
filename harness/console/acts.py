"""What the buttons of the pages do. Each goes through the functions that the command line uses, too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import cast

from harness.admin import steer
from harness.admin.bulk import MOST, FewerLeft, cancel_act, confirm
from harness.admin.edit import edit
from harness.admin.replay import check_reason, discard, discard_many, replay, replay_many
from harness.console.answers import PROBE
from harness.console.format import span
from harness.console.identity import Permission
from harness.console.letters import arguments_from, chosen, given_until, letters, matching
from harness.console.reading import NotFound
from harness.console.view import ROWS, Shown, Told, View
from harness.core.errors import (
    AlreadyReplayed,
    DeadLetterChanged,
    DeadLetterClosed,
    InvalidPayload,
    NotWaiting,
    Refused,
)
from harness.core.reasons import ONE_BY_ONE
from harness.jobs.enqueue import Enqueues
from harness.store.audit import Action
from harness.store.bulk import Wanted
from harness.store.causes import Cause
from harness.store.dead_letters import Filter
from harness.store.pauses import What

Form = Mapping[str, str]


def act(view: View, form: Form, ids: Sequence[str]) -> str | Shown:
    """Do what a button of the page asks for. Returns the word for what was done, or a page that asks something.

    Raises Refused, Forbidden, NotFound and DatabaseUnavailable.
    """
    place, _, number = view.path.strip("/").partition("/")
    found = _ACTS.get((place, form.get("act", "")))
    if found is None:
        raise NotFound("There is no such button.")
    return found(view, form, [int(number)] if number else [*chosen(ids)])


def refusal(view: View, error: Refused | InvalidPayload) -> Told:
    """What is said where nothing was done: who was faster, if somebody was."""
    match error:
        case InvalidPayload():
            return Told(str(error).partition(": ")[2], "The job would not take these arguments.", "amber")
        case FewerLeft():
            return Told(f"Somebody has settled some of them since. Look again: {error}", "Nothing was done.", "amber")
        case AlreadyReplayed() | DeadLetterChanged() | DeadLetterClosed():
            number = view.path.rpartition("/")[2]
            if view.path.startswith("/dead-letters/") and number.isdecimal():
                letter = view.reader.dead_letter(int(number), look=False)
                if letter.reviewer is not None and letter.reviewed_at is not None:
                    did = "discarded" if letter.row.status == "discarded" else "replayed"
                    before = span(view.clock.age(letter.reviewed_at))
                    then = "It runs once." if did == "replayed" else "It does not run."
                    return Told(f"{letter.reviewer} {did} this dead letter {before} before you. {then}")
            return Told(str(error), "Nothing was done.", "amber")
    return Told(str(error), "Nothing was done.", "red")


# -- one dead letter ---------------------------------------------------------------------------------------------------


def _replay(view: View, form: Form, ids: Sequence[int]) -> str:
    reader = view.reader
    reader.need(Permission.replay)
    letter_id = ids[0]
    reader.require(letter_id)
    seen = int(form["seen"]) if form.get("seen", "").isdecimal() else None
    who, events = reader.identity.name, reader.harness.events
    where = (reader.database, reader.store, reader.service)
    return str(replay(*where, letter_id, who, events, form.get("reason") or None, seen=seen))


def _discard(view: View, form: Form, ids: Sequence[int]) -> str:
    reader = view.reader
    reader.need(Permission.discard)
    letter_id = ids[0]
    reader.require(letter_id)
    who, events = reader.identity.name, reader.harness.events
    return str(discard(reader.database, reader.store, reader.service, letter_id, who, events, form.get("reason", "")))


def _replay_with_reason(view: View, form: Form, ids: Sequence[int]) -> str:
    """A replay of what may have taken effect, or of what runs beside another job: only with a word on why."""
    check_reason(form.get("reason", ""))
    return _replay(view, form, ids)


def _change(view: View, form: Form, ids: Sequence[int]) -> str:
    """Send its job with other arguments, as a new one."""
    reader, letter_id = view.reader, ids[0]
    arguments = arguments_from(reader.form(letter_id), form)
    edit(reader.harness, letter_id, arguments, reader.identity.name, form.get("reason", ""), seen=_number(form, "seen"))
    return "changed"


# -- several dead letters ----------------------------------------------------------------------------------------------


def _replay_chosen(view: View, form: Form, ids: Sequence[int]) -> str:
    """Replay the rows that were ticked on one page of a list."""
    reader = view.reader
    reader.need(Permission.replay)
    rows = reader.dead_letters(Filter(ids=tuple(ids[:ROWS]))).rows if ids else []
    mine = [row.id for row in rows]
    if not mine:
        raise NothingChosen("Tick the dead letters that you mean.")
    if alone := [str(row.id) for row in rows if row.reason in ONE_BY_ONE]:
        which = ", ".join(alone[:3]) + ", …" * (len(alone) > 3)
        raise NothingChosen(f"Nothing was replayed. These may take effect a second time: {which}. Open each of them.")
    where = (reader.database, reader.store, reader.service)
    replay_many(*where, sorted(mine), reader.identity.name, reader.harness.events, reason=form.get("reason") or None)
    return "replaying"


def _ask_discard(view: View, form: Form, ids: Sequence[int]) -> Shown:
    """Ask why the rows that were ticked shall be discarded."""
    view.reader.need(Permission.discard)
    if not ids:
        raise NothingChosen("Tick the dead letters that you mean.")
    return letters(view, asked=ids[:ROWS])


def _discard_chosen(view: View, form: Form, ids: Sequence[int]) -> str:
    reader = view.reader
    reader.need(Permission.discard)
    reason = check_reason(form.get("reason", ""))
    mine = [row.id for row in reader.dead_letters(Filter(ids=tuple(ids[:ROWS]))).rows] if ids else []
    where = (reader.database, reader.store, reader.service)
    discard_many(*where, sorted(mine), reader.identity.name, reader.harness.events, reason)
    return "discarding"


class NothingChosen(Refused):
    """No row was ticked."""


# -- a cause -----------------------------------------------------------------------------------------------------------


def _oldest(view: View, cause: Cause, most: int) -> list[int]:
    """The oldest dead letters of a cause that wait for a decision."""
    which = Filter(status="pending_review", consumer=cause.consumer, reason=cause.reason, fingerprint=cause.fingerprint)
    return [row.id for row in view.reader.dead_letters(which, limit=most, after=0).rows]


def _many(view: View, form: Form, ids: Sequence[int], wanted: Wanted, seen: int) -> str:
    """Begin an act on the oldest dead letters of a cause, or on all that match the filter of a list.

    Which ones is decided now, among those that the person has seen.
    """
    reader = view.reader
    reader.need(Permission(wanted.action), Permission.bulk)
    if ids:
        cause = view.causes.get(ids[0])
        which = Filter(consumer=cause.consumer, reason=cause.reason, fingerprint=cause.fingerprint)
        wanted = replace(wanted, cause_id=cause.id)
    else:
        newest, without = _number(form, "newest"), ONE_BY_ONE if wanted.action == "replay" else ()
        which = replace(matching(view, _time(form)), newest=newest, without=without)
    found = reader.chosen(which, min(seen, MOST))
    act = confirm(reader.database, reader.store, reader.service, reader.identity.name, wanted, found, seen=seen)
    return f"act={act}"


def _time(form: Form) -> datetime:
    """When the list was drawn."""
    try:
        return datetime.fromisoformat(form.get("at", "")).astimezone(UTC)
    except (ValueError, OverflowError):
        raise NothingChosen("Load the page again: it does not say when it was drawn.") from None


def _probe(view: View, form: Form, ids: Sequence[int]) -> str:
    """Replay the oldest few dead letters of a cause, at once."""
    return _many(view, form, ids, Wanted("replay", "As a probe"), min(PROBE, view.causes.get(ids[0]).pending))


def _replay_all(view: View, form: Form, ids: Sequence[int]) -> str:
    rate, stop = form.get("rate", ""), form.get("stop", "")
    wanted = Wanted(
        "replay",
        form.get("reason", "").strip() or None,
        float(rate) if rate in ("1", "10") else None,
        int(stop) if stop in ("1", "5") else None,
    )
    return _many(view, form, ids, wanted, _number(form, "seen"))


def _discard_all(view: View, form: Form, ids: Sequence[int]) -> str:
    seen, typed = _number(form, "seen"), form.get("number", "").replace(",", "").strip()
    if seen > 1 and typed != str(seen):
        raise NumberWrong(f"You typed {typed or 'nothing'}, and {seen:,} dead letters would be discarded.")
    wanted = Wanted("discard", check_reason(form.get("reason", "")))
    return _many(view, form, ids, wanted, seen)


def _number(form: Form, name: str) -> int:
    text = form.get(name, "")
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 19 else 0


def _stop(view: View, form: Form, ids: Sequence[int]) -> str:
    """End an act on many dead letters: what has not had its turn stays."""
    reader, number = view.reader, form.get("number", "")
    reader.need(Permission.bulk)
    if not number.isdecimal() or not reader.acts(int(number)):
        raise NotFound("No such act.")
    cancel_act(reader.database, reader.store, reader.service, int(number))
    return f"act={number}"


class NumberWrong(Refused):
    """The number that was typed is not that of the dead letters."""


def _replay_one(view: View, form: Form, ids: Sequence[int]) -> str:
    """Replay the only dead letter of a cause."""
    return _replay_chosen(view, form, _oldest(view, view.causes.get(ids[0]), 1))


def _note(view: View, form: Form, ids: Sequence[int]) -> str:
    reader, cause = view.reader, view.causes.get(ids[0])
    reader.need(Permission.replay)
    text = check_reason(form.get("reason", ""))
    with reader.begin() as session:
        reader.store.causes.add_note(session, reader.service, cause.id, reader.identity.name, text)
    return "noted"


def _mute(view: View, form: Form, ids: Sequence[int]) -> str:
    reader, cause = view.reader, view.causes.get(ids[0])
    reader.need(Permission.replay)
    why = check_reason(form.get("reason", ""))
    with reader.begin() as session:
        who, seconds = reader.identity.name, given_until(form)
        reader.store.causes.mute(session, reader.service, cause.id, who, why, seconds)
        about = {"cause_id": cause.id, "task": cause.task, "seconds": seconds}
        reader.store.audit.write(
            session, service=reader.service, actor=who, action=Action.muted, reason=why, details=about
        )
    return "muted"


def _unmute(view: View, form: Form, ids: Sequence[int]) -> str:
    reader, cause = view.reader, view.causes.get(ids[0])
    reader.need(Permission.replay)
    with reader.begin() as session:
        reader.store.causes.unmute(session, reader.service, cause.id)
    return "unmuted"


# -- what waits --------------------------------------------------------------------------------------------------------


def _job(view: View) -> str:
    """The id of the job that the page is about, if it may be seen."""
    view.reader.need(Permission.steer)
    return view.reader.job(view.query.get("id", ""))[0].job_id


def _now(view: View, form: Form, ids: Sequence[int]) -> str:
    steer.run_now(view.reader.harness, view.reader.identity.name, job_ids=[_job(view)])
    return "now"


def _postpone(view: View, form: Form, ids: Sequence[int]) -> str:
    who, why = view.reader.identity.name, check_reason(form.get("reason", ""))
    if not steer.postpone(view.reader.harness, [_job(view)], who, until=given_until(form), reason=why):
        raise NotWaiting("The job is at work, or with the broker, by now.")
    return "postponed"


def _cancel(view: View, form: Form, ids: Sequence[int]) -> str:
    steer.cancel(view.reader.harness, _job(view), view.reader.identity.name, form.get("reason", ""))
    return "cancelled"


def _pause(view: View, form: Form, ids: Sequence[int]) -> str:
    what, name = _paused(view, form)
    until = given_until(form) if form.get("until") else None
    who, why = view.reader.identity.name, form.get("reason", "")
    steer.pause(view.reader.harness, what, name, reason=why, actor=who, until=until)
    return "paused"


def _pause_job(view: View, form: Form, ids: Sequence[int]) -> str:
    """Pause the job of a cause."""
    return _pause(view, {**form, "kind": "job", "name": view.causes.get(ids[0]).task}, ids)


def _resume(view: View, form: Form, ids: Sequence[int]) -> str:
    steer.resume(view.reader.harness, *_paused(view, form), actor=view.reader.identity.name)
    return "resumed"


def _paused(view: View, form: Form) -> tuple[What, str]:
    """What a form is about. What is not one of their own tenants may stop the jobs of others."""
    view.reader.need(Permission.steer)
    kind, name = form.get("kind", ""), form.get("name", "").strip()
    if kind not in list(What):
        raise NotFound("No such thing can be paused.")
    tenants = view.reader.tenants.names
    if kind != What.tenant or (tenants is not None and name not in tenants):
        view.reader.need(Permission.platform)
    return What(kind), name


def _run(view: View, form: Form, ids: Sequence[int]) -> str:
    """Run an entry of beat's schedule once, beside its schedule."""
    view.reader.need(Permission.steer, Permission.platform)
    steer.run_scheduled(cast(Enqueues, view.reader.harness), form.get("name", ""), view.reader.identity.name)
    return "run"


_ACTS: dict[tuple[str, str], Callable[[View, Form, Sequence[int]], str | Shown]] = {
    ("dead-letters", "replay"): _replay,
    ("dead-letters", "absent"): _replay_with_reason,
    ("dead-letters", "beside"): _replay_with_reason,
    ("dead-letters", "change"): _change,
    ("dead-letters", "discard"): _discard,
    ("dead-letters", "there"): _discard,
    ("dead-letters", "replay-chosen"): _replay_chosen,
    ("dead-letters", "ask-discard"): _ask_discard,
    ("dead-letters", "discard-chosen"): _discard_chosen,
    ("dead-letters", "replay-all"): _replay_all,
    ("dead-letters", "discard-all"): _discard_all,
    ("dead-letters", "stop"): _stop,
    ("causes", "probe"): _probe,
    ("causes", "replay"): _replay_all,
    ("causes", "discard"): _discard_all,
    ("causes", "stop"): _stop,
    ("", "stop"): _stop,
    ("jobs", "now"): _now,
    ("jobs", "postpone"): _postpone,
    ("jobs", "cancel"): _cancel,
    ("inbox", "pause"): _pause,
    ("inbox", "resume"): _resume,
    ("system", "run"): _run,
    ("causes", "replay-one"): _replay_one,
    ("causes", "note"): _note,
    ("causes", "pause"): _pause_job,
    ("causes", "mute"): _mute,
    ("causes", "unmute"): _unmute,
}
