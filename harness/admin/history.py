"""Reconstruct a job's state and timeline from its fence, inbox row, dead letters and audit entries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from functools import cache
from typing import Any

from sqlalchemy.orm import Session

from harness.brokers.messages import SENT_AT
from harness.core.failure import Kind
from harness.core.message import Message
from harness.core.reasons import is_tracked
from harness.store.dead_letters import CONFIRMED, DeadLetter, Filter
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.ordering import HELD_BY_TRANSACTION
from harness.store.outbox import is_outbox
from harness.store.pauses import RELEASED
from harness.store.store import Store
from harness.store.tables import ALL_TENANTS, WAITS_FOR, PageCursor, Tenants
from harness.store.unique import Merged
from harness.store.waiting import JobFilter, Wait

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
    """Running outside a transaction: an `atomic=False` job, or an external call."""
    running = "running"
    """Running its first attempt, of which only a worker's report or a lease tells."""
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
    #: Set for a unique job that did not run. Its state is `done`.
    merged: Merged | None = None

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
    listed = store.waiting.find(session, service, JobFilter(job_ids=(job_id,), tenants=tenants), limit=None)
    rows = {row.consumer: row for seen in listed if (row := store.inbox.get(session, seen["cursor"][1]))}
    dead: dict[str, list[DeadLetter]] = {}
    which = Filter(job_id=job_id, tenants=tenants)
    for letter in store.dead_letters.find(session, service, which, limit=MOST_DEAD_LETTERS):
        dead.setdefault(letter.consumer, []).append(letter)
    leased = {seen["consumer"] for seen in listed if seen["leased"]}
    merges = {each.consumer: each for each in store.unique.find_merged(session, service, [job_id], tenants)}
    found = []
    for consumer in dict.fromkeys([*(fences if tenants == ALL_TENANTS else ()), *rows, *dead, *merges]):
        row, letters = rows.get(consumer), dead.get(consumer, [])
        newest = letters[0] if letters else None
        fence, fenced_at = (fences[consumer].state, fences[consumer].at) if consumer in fences else (None, None)
        state, since = _state(fence, fenced_at, row, newest, consumer in leased)
        known = row or newest
        task = known.task if known else consumer.removeprefix(f"{service}/")
        steps = _steps(session, store, row, letters)
        if merged := merges.get(consumer) if fence in (None, FenceState.DONE) and row is None else None:
            state, since, task = JobState.done, merged.at, merged.task
            steps.append(Step(since, "skipped" if merged.skipped else "merged into a newer job"))
        elif state is JobState.done:
            steps.append(
                Step(since, "replay published") if is_tracked(consumer) else Step(since, "took effect", tone="good")
            )
        # A quick task can succeed before the relay has recorded its publication.
        steps.sort(key=lambda step: (step.what == REPLAY_SUCCEEDED, step.at))
        found.append(JobHistory(job_id, consumer, task, state, since, row, newest, steps, merged))
    return found


def explain_waits(
    session: Session, store: Store, service: str, tenants: Tenants, rows: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Add their last error to rows of `WaitingJobs`, and `waits_for`: the job, lease or pause that holds them back."""
    pauses = store.pauses.in_force(session, service) if any(row["kind"] == Wait.pause for row in rows) else []
    first_in_key = cache(lambda key: store.order.waits_for(session, service, key, tenants))
    for row in rows:
        last = row.pop("last_failure") or {}
        row |= {"error_type": last.get("error_type"), "error_message": last.get("message")}
        row |= {"traceback": last.get("traceback"), "dead_letter_id": row.pop("letter_id")}
        row |= {"waits_for": None, "paused": None, "lease": None}
        if row["kind"] == Wait.pause:
            holds = next((str(pause) for pause in pauses if pause.holds(row)), "resuming after a pause")
            row |= {"paused": holds, "waits_for": holds}
        elif row["kind"] == Wait.lease:
            name = row["relay_error"].removeprefix(WAITS_FOR)
            row |= {"lease": name, "waits_for": f"waiting for {name}"}
        elif row["relay_error"] == HELD_BY_TRANSACTION:
            row["waits_for"] = HELD_BY_TRANSACTION
        elif row["relay_error"] == RELEASED:
            row["relay_error"] = None
        elif row["kind"] == Wait.turn and row["ordering_key"] is not None:
            oldest, dead_letter = first_in_key(row["ordering_key"])
            row["waits_for"] = f"behind {oldest}" if oldest != row["job_id"] else "its turn is next"
            if dead_letter is not None and dead_letter != row["dead_letter_id"]:
                row["waits_for"] = f"blocked by dead letter {dead_letter}"
    return rows


def waiting(
    session: Session,
    store: Store,
    service: str,
    which: JobFilter | None = None,
    *,
    limit: int | None = 50,
    after: PageCursor | None = None,
    messages: bool = False,
    **fields: Any,
) -> list[dict[str, Any]]:
    """Return the matching inbox and outbox rows, explained. `fields` and `messages` are the deprecated call."""
    if which is None:
        rows = store.inbox.overview(session, service, limit=limit, after=after, messages=messages, **fields)
        return explain_waits(session, store, service, fields.get("tenants", ALL_TENANTS), rows)
    rows = store.waiting.find(session, service, which, limit=limit, after=after)
    return explain_waits(session, store, service, which.tenants, rows)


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
        steps.append(Step(row.created_at, "put into the outbox" if is_outbox(row.service) else "put into the inbox"))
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
