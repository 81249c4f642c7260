"""Seed a database with jobs and dead letters in any state, without a worker."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.delivery.types import JobSpec
from harness.failures.failure import Failure, Kind, Reason
from harness.outcomes.outcome import Event, Events
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival
from harness.store.store import Store

SERVICE = "billing"


def message(job_id: str, task: str = "pay", args: list[Any] | None = None, **kwargs: Any) -> Message:
    """Build a message in Celery's format."""
    body = json.dumps([args or [], kwargs, {"callbacks": None}]).encode()
    return Message(body, "application/json", "utf-8", {"id": job_id, "task": task}, {"priority": 0}, "payments")


def arrival(job_id: str, task: str = "pay", service: str = SERVICE, **more: Any) -> Arrival:
    """Build an incoming job for the test service."""
    sent = more.pop("message", None) or message(job_id, task, account=7)
    return Arrival(service, f"{service}/{task}", task, job_id, sent, **more)


@dataclass
class Place:
    """A migrated database, with helpers to seed and inspect it."""

    url: str
    emitted: list[Event] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.database = Database(self.url, pool_size=4)
        self.store = Store.of("core")
        self.events = Events()
        self.events.subscribe(self.emitted.append)

    def fence(self, job_id: str, state: FenceState, task: str = "pay", service: str = SERVICE) -> None:
        """Insert or update a job's fence."""
        key = Key(job_id, f"{service}/{task}")
        with self.database.begin() as session:
            if not self.store.fence.take(session, key, state, relayed=False):
                self.store.fence.set_state(session, key, state)

    def dead(self, job_id: str, task: str = "pay", service: str = SERVICE, **more: Any) -> int:
        """Insert a dead job's fence, dead letter and audit row. Return the dead letter's ID."""
        where = arrival(job_id, task, service, **{k: v for k, v in more.items() if k not in ("reason", "error")})
        fingerprint = "conflict" if more.get("reason") is Reason.conflict else "f1f2f3f4"
        failure = Failure(Kind.transient, more.get("error", "Timeout"), "no answer", "Traceback …", fingerprint)
        entry = failure.to_dict() | {"at": "2026-01-01T10:00:00.000+00:00", "attempt": 5, "worker": "w1@host"}
        self.fence(job_id, FenceState.DEAD, task, service)
        with self.database.begin() as session:
            return self.store.dead_letters.write(
                session,
                where,
                reason=more.get("reason", Reason.exhausted),
                attempts=5,
                deliveries=1,
                failures=[entry],
                payload={"args": [], "kwargs": {"account": 7}},
            )

    def done(self, job_id: str, task: str = "pay", service: str = SERVICE) -> None:
        """Mark the job as done, leaving its dead letter open."""
        self.fence(job_id, FenceState.DONE, task, service)

    def wait(self, job_id: str, task: str = "pay", service: str = SERVICE) -> None:
        """Insert a job into the inbox."""
        self.fence(job_id, FenceState.WAITING, task, service)
        with self.database.begin() as session:
            assert self.store.inbox.add(session, arrival(job_id, task, service), fresh=True)

    def run(self, statement: str, **values: Any) -> list[Any]:
        """Run SQL in its own transaction and return the rows."""
        with self.database.begin() as session:
            result = session.execute(text(statement), values)
            return list(result) if result.returns_rows else []

    def one(self, statement: str, **values: Any) -> Any:
        """Return the single value of a query."""
        [[value]] = self.run(statement, **values)
        return value

    def letter(self, letter_id: int, service: str = SERVICE) -> Any:
        """Return the dead letter's current row."""
        with self.database.begin() as session:
            return self.store.dead_letters.get(session, service, letter_id)

    def state(self, job_id: str, task: str = "pay", service: str = SERVICE) -> FenceState | None:
        """Return the state of the job's fence, or None."""
        with self.database.begin() as session:
            row = self.store.fence.get(session, Key(job_id, f"{service}/{task}"))
            return row.state if row else None

    def waiting(self, job_id: str, task: str = "pay", service: str = SERVICE) -> Any:
        """Return the job's inbox row, or None."""
        with self.database.begin() as session:
            return self.store.inbox.find(session, Key(job_id, f"{service}/{task}"))

    def audit(self, letter_id: int) -> list[tuple[str, str, str | None]]:
        """Return the action, actor and reason of each of the dead letter's audit rows."""
        with self.database.begin() as session:
            rows = self.store.audit.for_dead_letter(session, letter_id)
        return [(row["action"], row["actor"], row["reason"]) for row in rows]


def decode(sent: Message) -> tuple[list[Any], dict[str, Any]]:
    """Decode a JSON message as a worker does."""
    args, kwargs, _ = json.loads(sent.body)
    return args, kwargs


def job(
    gate: Callable[[Session, Mapping[str, Any]], bool] | None, task: str = "pay", **more: Any
) -> dict[str, JobSpec]:
    """Build a registry with one job, `pay(session, account, points=1)`."""

    def pay(session: Session, account: int, points: int = 1) -> None: ...

    signature = Signature.of(pay, {Session: "session"})
    return {task: JobSpec(SERVICE, task, f"{SERVICE}/{task}", signature, can_replay=gate, **more)}
