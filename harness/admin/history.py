"""Reconstruct a job's state and timeline from its fence, inbox row, dead letters and audit entries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

from sqlalchemy.orm import Session

from harness.brokers.messages import SENT_AT
from harness.core.failure import Kind
from harness.core.message import Message
from harness.core.reasons import is_tracked
from harness.store.dead_letters import CONFIRMED, DeadLetter, Filter
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.ordering import WAITS_ITS_TURN
from harness.store.pauses import PAUSED
from harness.store.store import Store
from harness.store.tables import ALL_TENANTS, Tenants

#: Maximum number of dead letters read per job, newest first.
MOST_DEAD_LETTERS = 20
REPLAY_SUCCEEDED = "replay succeeded"


class JobState(StrEnum):
    """A job's current state."""

    done = "done"
    """It has taken effect."""
    waiting = "waiting"
    """In the inbox, waiting for a retry, a replay, its ETA or its turn."""
    sent = "sent"
    """Published by the relay: queued in the broker, or running."""
    claimed = "claimed"
    """Running an external call."""
    dead = "dead"
    """It has an open dead letter."""
    discarded = "discarded"
    """Its dead letter was discarded."""


@dataclass(frozen=True, slots=True)
class Step:
    """An event in a job's timeline. `tone` is `good`, `bad` or empty."""

    at: datetime
    what: str
    error: str = ""
    tone: str = ""

    def __str__(self) -> str:
        return f"{self.what}: {self.error}" if self.error else self.what


@dataclass(frozen=True, slots=True)
class JobHistory:
    """One consumer's job. `since` is when it entered `state`, and `dead_letter` is its newest."""

    job_id: str
    consumer: str
    task: str
    state: JobState
    since: datetime
    row: InboxRow | None
    dead_letter: DeadLetter | None
    steps: list[Step]

    @property
    def is_confirmed(self) -> bool:
        """Whether this is a tracked task whose replay has succeeded."""
        return self.dead_letter is not None and is_confirmed(self.dead_letter.lineage)


def histories(
    session: Session, store: Store, service: str, job_id: str, tenants: Tenants = ALL_TENANTS
) -> list[JobHistory]:
    """Return each consumer's job with this ID.

    Fences have no tenant, so a tenant-scoped caller finds a job only while it has an inbox row or a dead letter.
    """
    fences = {fence.consumer: fence for fence in store.fence.of_job(session, service, job_id)}
    rows = {row.consumer: row for row in store.inbox.find_by_job_id(session, service, job_id, tenants)}
    dead: dict[str, list[DeadLetter]] = {}
    which = Filter(job_id=job_id, tenants=tenants)
    for letter in store.dead_letters.find(session, service, which, limit=MOST_DEAD_LETTERS):
        dead.setdefault(letter.consumer, []).append(letter)
    sent = store.inbox.overview(session, service, job_id=job_id, tenants=tenants)
    leased = {seen["consumer"] for seen in sent if seen["leased"]}
    found = []
    for consumer in dict.fromkeys([*(fences if tenants == ALL_TENANTS else ()), *rows, *dead]):
        row, letters = rows.get(consumer), dead.get(consumer, [])
        newest = letters[0] if letters else None
        fence, fenced_at = (fences[consumer].state, fences[consumer].at) if consumer in fences else (None, None)
        state, since = _state(fence, fenced_at, row, newest, consumer in leased)
        known = row or newest
        task = known.task if known else consumer.removeprefix(f"{service}/")
        steps = _steps(session, store, row, letters)
        if state is JobState.done:
            steps.append(
                Step(since, "replay published") if is_tracked(consumer) else Step(since, "took effect", tone="good")
            )
        # A quick task can succeed before the relay has recorded its publication.
        steps.sort(key=lambda step: (step.what == REPLAY_SUCCEEDED, step.at))
        found.append(JobHistory(job_id, consumer, task, state, since, row, newest, steps))
    return found


def waiting(
    session: Session, store: Store, service: str, *, tenants: Tenants = ALL_TENANTS, **which: Any
) -> list[dict[str, Any]]:
    """Return `Inbox.overview` rows. `waits_for` names the earlier job or the pause that holds back a due job."""
    rows = store.inbox.overview(session, service, tenants=tenants, **which)
    seen: dict[str, tuple[str, int | None]] = {}
    is_paused = any(row["relay_error"] == PAUSED for row in rows)
    pauses = store.pauses.in_force(session, service) if is_paused else []
    for row in rows:
        last = row.pop("last_failure") or {}
        row |= {"error_type": last.get("error_type"), "error_message": last.get("message")}
        row |= {
            "traceback": last.get("traceback"),
            "dead_letter_id": row.pop("letter_id"),
            "waits_for": None,
            "paused": None,
        }
        if row["relay_error"] == PAUSED:
            holds = next((str(pause) for pause in pauses if pause.holds(row)), "resuming after a pause")
            row |= {"paused": holds, "waits_for": holds}
        key = row["ordering_key"]
        if row["relay_error"] != WAITS_ITS_TURN or key is None:
            continue
        if key not in seen:
            seen[key] = store.order.waits_for(session, service, key, tenants)
        oldest, dead_letter = seen[key]
        row["waits_for"] = f"behind {oldest}" if oldest != row["job_id"] else "its turn is next"
        if dead_letter is not None and dead_letter != row["dead_letter_id"]:
            row["waits_for"] = f"blocked by dead letter {dead_letter}"
    return rows


def _state(
    fence: FenceState | None,
    fenced_at: datetime | None,
    row: InboxRow | None,
    letter: DeadLetter | None,
    leased: bool,
) -> tuple[JobState, datetime]:
    if fence is FenceState.DONE and fenced_at is not None:
        return JobState.done, fenced_at
    if row is not None:
        since = fenced_at or row.created_at
        if fence is FenceState.CLAIMED:
            return JobState.claimed, since
        return (JobState.sent if leased else JobState.waiting), since
    if letter is None:
        # Only the fence remains: the other rows were pruned or deleted manually.
        return JobState.dead, fenced_at or datetime.now(UTC)
    if letter.resolved_at is None:
        return JobState.dead, letter.updated_at
    return (JobState.discarded if letter.status == "discarded" else JobState.done), letter.resolved_at


def _steps(session: Session, store: Store, row: InboxRow | None, letters: list[DeadLetter]) -> list[Step]:
    first: InboxRow | DeadLetter | None = letters[-1] if letters else row
    steps = [Step(sent, "sent by its producer")] if first and (sent := _sent_at(first.message)) else []
    steps += failure_steps(
        [failure for letter in letters for failure in letter.failures] + (row.failures if row else [])
    )
    for letter in letters:
        trail = store.audit.for_dead_letter(session, letter.id)
        if not trail or trail[0]["action"] != "dead_lettered":
            steps.append(Step(letter.created_at, f"dead letter {letter.id} written: {letter.reason}", tone="bad"))
        steps += dead_letter_steps(f"dead letter {letter.id}", trail, letter.lineage)
    if row is not None:
        steps.append(Step(row.created_at, "put into the inbox"))
    return steps


def failure_steps(failures: Iterable[dict[str, Any]]) -> list[Step]:
    """Return one step for each distinct failure."""
    return [
        _failed(failure) for failure in {_failure_key(each): each for each in failures}.values() if failure.get("at")
    ]


def dead_letter_steps(name: str, trail: Iterable[dict[str, Any]], lineage: list[dict[str, Any]]) -> Iterator[Step]:
    """Yield what happened to the dead letter called `name`, according to its audit entries and lineage."""
    for entry in trail:
        action, why = entry["action"], f": {entry['reason']}" if entry["reason"] else ""
        if action == "dead_lettered":
            yield Step(entry["at"], f"{name} written{why}", tone="bad")
        elif action not in ("viewed", "revealed"):
            yield Step(entry["at"], f"{name} {action} by {entry['actor']}{why}")
    for event in lineage:
        if event.get("event") == CONFIRMED:
            yield Step(datetime.fromisoformat(event["at"]), REPLAY_SUCCEEDED, tone="good")


def is_confirmed(lineage: list[dict[str, Any]]) -> bool:
    """Return whether a worker has reported that the latest replay of a tracked task succeeded."""
    return [event.get("event") for event in lineage if event.get("event") != "resolved"][-1:] == [CONFIRMED]


#: Failures that end a job without calling its handler.
_NO_ATTEMPT = (Kind.revoked, Kind.expired)


def _failure_key(failure: dict[str, Any]) -> tuple[Any, ...]:
    """Identify a failure, which can appear in both the dead letter and the inbox row of a replayed job."""
    return failure.get("at"), failure.get("attempt"), failure.get("error_type")


def _failed(failure: dict[str, Any]) -> Step:
    at = datetime.fromisoformat(failure["at"])
    if failure.get("kind") == Kind.not_ready:
        repeats = f", {failure['times']} times since {failure['first_at'][:19]}" if failure.get("times") else ""
        return Step(at, f"not ready{repeats}", str(failure.get("message")))
    error = f"{failure['error_type']}: {failure.get('message')}" if "error_type" in failure else ""
    if failure.get("kind") in _NO_ATTEMPT:
        return Step(at, str(failure.get("kind")), error, "bad")
    worker = f" on {failure['worker']}" if failure.get("worker") else ""
    return Step(at, f"attempt {failure.get('attempt', '?')} failed{worker}", error, "bad")


def _sent_at(message: Message) -> datetime | None:
    try:
        sent = datetime.fromisoformat(message.headers.get(SENT_AT) or "")
    except (TypeError, ValueError):
        return None
    return sent if sent.tzinfo else None
