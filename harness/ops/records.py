"""The records that `Admin` returns. Secrets in them are masked."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Any

from pydantic import Field

from harness.arguments.message import Message
from harness.failures.failure_records import PartialFailure
from harness.failures.reasons import Advice
from harness.ops.jobs.running import RunningJob
from harness.ops.jobs.runs import RunRecord
from harness.ops.jobs.timeline import HistoryState, Step
from harness.ops.jobs.unfinished import UnfinishedTask
from harness.outcomes.state import CurrentState


@dataclass(frozen=True, slots=True)
class Row:
    """A dead letter in a list.

    `job_id`, `correlation_id`, `ordering_key`, `error_message` and `arguments` are None without `view_payload`. `known`
    is true if the task is a job of this app. `died_at` is the time of the last failure. `masked_arguments` has a JSON
    pointer for each value in `arguments` that is masked, in whole or in part.
    """

    id: int
    task: str
    consumer: str
    queue: str
    tenant: str | None
    job_id: str | None
    correlation_id: str | None
    ordering_key: str | None
    reason: str
    said: str
    status: str
    attempts: int
    error_type: str
    error_message: str | None
    fingerprint: str
    replays: int
    surfaced: str | None
    known: bool
    died_at: datetime
    created_at: datetime
    updated_at: datetime
    resolved_at: datetime | None
    arguments: Any
    masked_arguments: list[str]


@dataclass(frozen=True, slots=True)
class Page:
    """A page of dead letters, newest first.

    Pass `older` as `before`, or `newer` as `after`, to get the adjacent page. Even an empty page can have a cursor.
    `total` counts visible matches up to 1,000, and `truncated` means that there may be more.
    """

    rows: list[Row]
    older: int | None
    newer: int | None
    total: int
    truncated: bool


@dataclass(frozen=True, slots=True)
class Details:
    """One dead letter. Without `view_payload`, it has no traceback, message or error messages.

    `in_inbox` means that it is being replayed, `blocks` that its ordering key waits for it, and `masked` that secrets
    were hidden. `audit` is oldest first.
    """

    row: Row
    advice: Advice
    traceback: str
    failures: list[PartialFailure]
    lineage: list[dict[str, Any]]
    reviewer: str | None
    reviewed_at: datetime | None
    discard_reason: str | None
    deliveries: int
    priority: int
    sequence: int | None
    message: Message | None
    fence: str | None
    in_inbox: bool
    blocks: bool
    audit: list[dict[str, Any]]
    masked: bool = False


@dataclass(frozen=True, slots=True)
class JobLife:
    """The state and timeline of one consumer's job. `waits` is its inbox row and `dead_letter` its newest.

    `running` is set while a lease or a worker's report shows that it runs. A unique job that was `merged` has the
    state of its `survivor`, and one that was `skipped` is cancelled. `survivor` requires `view_payload`.

    `runs` are its recorded attempts, newest first, and `unfinished` is what a worker or a queue shows of it. `status`
    sums up all of these, as the console does, and `notes` qualify it.
    """

    job_id: str
    task: str
    consumer: str
    state: HistoryState
    since: datetime
    steps: list[Step]
    waits: dict[str, Any] | None
    dead_letter: Row | None
    running: RunningJob | None = None
    skipped: bool = False
    merged: bool = False
    survivor: str | None = None
    status: str = ""
    runs: list[RunRecord] = field(default_factory=list)
    unfinished: UnfinishedTask | None = None
    notes: list[str] = field(default_factory=list)
    #: The state of its inbox row, for the console's pages.
    current: Annotated[CurrentState | None, Field(exclude=True)] = None
    #: When it succeeded, if it is a tracked task that was presumed lost.
    completed_at: Annotated[datetime | None, Field(exclude=True)] = None


@dataclass(frozen=True, slots=True)
class ErrorGroup:
    """Dead letters whose errors differ only in IDs and numbers. `message` is one example."""

    task: str
    error_type: str
    message: str | None
    count: int


def to_public_entry(row: dict[str, Any], *extra: str) -> dict[str, Any]:
    """Return an audit entry with the field names of the API and CLI, and the `extra` columns."""
    names = {"audit_id": "id", "at": "at", "action": "action", "actor": "actor", "dead_letter_id": "letter_id"}
    names |= {"consumer": "consumer", "job_id": "job_id", "note": "reason", "details": "details"}
    return {name: row[column] for name, column in names.items()} | {column: row.get(column) for column in extra}
