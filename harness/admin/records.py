"""The records that `Reader` returns. Secrets in them are masked."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from harness.admin.history import JobState, Step
from harness.core.message import Message
from harness.core.reasons import Advice


@dataclass(frozen=True, slots=True)
class Row:
    """A dead letter in a list.

    `job_id`, `correlation_id`, `ordering_key`, `error_message` and `arguments` are None without `view_payload`.
    `known`: a job of the app has this task. `died_at`: when its last attempt failed.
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


@dataclass(frozen=True, slots=True)
class Page:
    """A page of a list of dead letters, newest first.

    `older`, `newer`: what `before` and `after` are for the next page in that direction; None: there is none. `total`:
    how many this identity sees on all pages, counted up to `MOST`. `truncated`: there may be more.
    """

    rows: list[Row]
    older: int | None
    newer: int | None
    total: int
    truncated: bool


@dataclass(frozen=True, slots=True)
class Details:
    """One dead letter. Without `view_payload`, `traceback` and `message` are empty, and `failures` have no texts.

    `fence`: the state of its job's fence. `in_inbox`: it is being tried again. `blocks`: the other jobs of its key wait
    for it. `audit`: who did what to it, oldest first.
    """

    row: Row
    advice: Advice
    traceback: str
    failures: list[dict[str, Any]]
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
    """What became of a job of one consumer, with its life in order of time.

    `waits`: what the inbox says of it, as `Reader.inbox` does. `dead_letter`: its newest one.
    """

    job_id: str
    task: str
    consumer: str
    state: JobState
    since: datetime
    steps: list[Step]
    waits: dict[str, Any] | None
    dead_letter: Row | None


@dataclass(frozen=True, slots=True)
class ErrorGroup:
    """Dead letters whose errors differ only in IDs and numbers. `message` is one example."""

    task: str
    error_type: str
    message: str | None
    count: int
