"""Change the due time of waiting jobs, and say what that did not achieve. These functions do not authorise."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import func, insert, select
from sqlalchemy.orm import Session

from harness.brokers.messages import decode_payload, parse_timestamp
from harness.brokers.postgresql import is_postgresql
from harness.core.text import pluralize
from harness.outcomes.state import Wait
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.pauses import Pause, What
from harness.store.waiting import JobFilter, Movable
from harness.transaction.notify import hint_after_commit

_DUE_LATER = "already due later, and was left unchanged"
_EXPIRES = "past its expiry at the new time, so it will expire instead of running"
_ETA_IN_BODY = "unchanged, because a message of Celery's protocol 1 has its ETA in its body"
_HOLDS = {Wait.lease: "still held by a lock or a limit", Wait.turn: "still behind other jobs of its ordering key"}


@dataclass(frozen=True, slots=True)
class Rescheduled:
    """The IDs of the jobs that were `changed`, and of those that wait but were `kept` as they are.

    `warning` says why they were kept, and what else stops a job from running at its new time. It names no ID or key.
    `due` has those that are due as requested: the changed ones, and for Run now those that already were.
    """

    changed: list[str]
    kept: list[str]
    warning: str
    due: list[str] = field(default_factory=list)


def reschedule(
    harness: Runtime,
    which: JobFilter,
    until: datetime | float | None,
    actor: str,
    reason: str | None,
    then: Callable[[Session, Rescheduled], None],
) -> Rescheduled:
    """Postpone the matching jobs, or make them due now if `until` is None. No job moves the other way."""
    service = harness.settings.service
    store = harness.store
    action = Action.run_now if until is None else Action.postponed
    with harness.database.begin(action) as session:
        now = session.execute(select(func.now())).scalar_one()
        at = until.astimezone(UTC) if isinstance(until, datetime) else now + timedelta(seconds=until or 0)
        pauses = store.pauses.in_force(session, service) if until is None else []
        moved, kept, due = [], [], []
        remarks = Counter[str]()
        for row in store.waiting.lock_movable(session, service, which):
            fields = _read_fields(harness, session, row)
            eta = parse_timestamp(fields.get("eta")) if row.outbox else None
            if until is not None and max(row.available_at, eta or now) > at:
                kept.append(row)
                remarks[_DUE_LATER] += 1
            elif until is None and eta is not None and eta > now and "task" not in row.headers:
                kept.append(row)
                remarks[_ETA_IN_BODY] += 1
            elif until is None and row.kind is Wait.relay and (eta is None or eta <= now):
                kept.append(row)
                due.append(row.job_id)
                obstacles = _list_obstacles(row, fields, at, pauses, is_now=True)
                remarks.update(f"already due, and {each}" for each in obstacles or [_describe_queue(harness, row)])
            else:
                moved.append(row)
                due.append(row.job_id)
                remarks.update(_list_obstacles(row, fields, at, pauses, is_now=until is None))
        store.waiting.set_due(session, moved, at, only_earlier=until is None)
        if moved:
            details = {} if until is None else {"until": at.isoformat()}
            common = {"service": service, "actor": actor, "action": str(action), "reason": reason, "details": details}
            entries = [common | {"consumer": row.consumer, "job_id": row.job_id, "tenant": row.tenant} for row in moved]
            session.execute(insert(store.audit.table), entries)
            hint_after_commit(session, session.connection(), store.wake.channel, service)
        warning = " ".join(_build_sentence(remark, count, len(moved) + len(kept)) for remark, count in remarks.items())
        result = Rescheduled([row.job_id for row in moved], [row.job_id for row in kept], warning, due)
        then(session, result)
    return result


def _read_fields(harness: Runtime, session: Session, row: Movable) -> Mapping[str, Any]:
    """Return the part of a message that has `eta` and `expires`: its headers, or in protocol 1 its body."""
    if "task" not in row.headers and (stored := harness.store.inbox.get(session, row.id)):
        with suppress(Exception):  # each serializer has its own errors, and the message may not be a task
            return dict(decode_payload(stored.message, harness.accepts))
    return row.headers


def _list_obstacles(
    row: Movable, fields: Mapping[str, Any], at: datetime, pauses: Sequence[Pause], *, is_now: bool
) -> list[str]:
    """Say what keeps a job from running at its new due time."""
    found = [f"still held by the pause of {_name(pause)}" for pause in pauses if pause.holds(row._asdict())]
    if is_now and row.kind in _HOLDS:
        found.append(_HOLDS[row.kind])
    expires = None if row.has_run else parse_timestamp(fields.get("expires"))
    if expires is not None and expires <= at:
        found.append(_EXPIRES)
    return found


def _describe_queue(harness: Runtime, row: Movable) -> str:
    if is_postgresql(harness.app.conf):
        return f"waiting for a free worker of queue {row.queue}"
    return "waiting for the relay to publish it"


def _name(pause: Pause) -> str:
    return "its ordering key" if pause.what is What.key else f"{pause.what} {pause.name}"


def _build_sentence(remark: str, count: int, total: int) -> str:
    if total == 1:
        return f"It is {remark}."
    return f"{'Each of ' * (count > 1)}{pluralize(count, 'job')} is {remark}."
