"""Inbox rows to publish, and the IDs that reach a queue."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from harness.arguments.message import Message
from harness.store.inbox import InboxRow

QUEUE = "jobs"


def row(number: int, queue: str = QUEUE, **headers: Any) -> InboxRow:
    """Build the inbox row of the job `job-NUMBER`."""
    job_id = f"job-{number}"
    message = Message(b"[]", "application/json", "utf-8", {"task": "t", "id": job_id} | headers, {}, queue)
    now = datetime.now(UTC)
    known: dict[str, Any] = dict.fromkeys(InboxRow.__dataclass_fields__)
    known |= {"id": number, "service": "s", "consumer": "s/t", "task": "t", "job_id": job_id, "message": message}
    known |= {"attempts": 0, "deliveries": 0, "dispatches": 1, "generation": 0, "failures": [], "priority": 0}
    return InboxRow(**known | {"created_at": now, "available_at": now})


def ids(queue: Any) -> list[str]:
    """Empty a queue and return the job IDs of its messages."""
    found = []
    while (message := queue.get(no_ack=True)) is not None:
        found.append(message.headers["id"])
    return found
