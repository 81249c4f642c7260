"""Validate the arguments of `harness.dead_letters()` and its methods, which often come straight from a request."""

import re
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Literal, TypedDict
from uuid import UUID

from celery import Task

from harness.arguments.message import job_key
from harness.core.errors import UsageError
from harness.core.job_ids import JobId, normalize_id
from harness.core.text import clean, safe_repr
from harness.failures.failure import Reason
from harness.outcomes.state import DEAD_LETTER_STATUSES
from harness.store.dead_letter_search import Filter

#: The largest ID, limit or offset. The sum of two still fits PostgreSQL's bigint.
_LARGEST = 2**62 - 1


class Filters(TypedDict, total=False):
    """The keywords that select dead letters."""

    status: Literal["pending_review", "replayed", "discarded", "all"] | None
    unresolved: bool | None
    task: Any
    job_id: JobId | None
    reason: str | None
    since: datetime | None
    until: datetime | None


def build_filter(filters: Filters, tenant: str | None) -> Filter:
    """Return the selection that these keywords make among a tenant's dead letters, or among all for None."""
    if unknown := sorted(filters.keys() - Filters.__optional_keys__):
        raise UsageError(f"{unknown[0]}= is not a filter. Use {', '.join(sorted(Filters.__optional_keys__))}.")
    given = {name: value for name, value in filters.items() if value is not None}
    unresolved = read_flag(given.get("unresolved", False), "unresolved")
    default = "all" if unresolved else "pending_review"
    status = _read_choice(given.get("status", default), "status", [*DEAD_LETTER_STATUSES, "all"])
    return Filter(
        tenant=tenant,
        status=None if status == "all" else status,
        unresolved=unresolved,
        task=_read_task(given["task"]) if "task" in given else None,
        job_id=_read_job_id(given["job_id"]) if "job_id" in given else None,
        reason=Reason(_read_choice(given["reason"], "reason", [*Reason])) if "reason" in given else None,
        since=_read_time(given.get("since"), "since"),
        until=_read_time(given.get("until"), "until"),
    )


def read_tenant(tenant: object) -> str:
    """Return a tenant as it is stored."""
    if isinstance(tenant, bool) or not isinstance(tenant, str | int | UUID) or not str(tenant).strip():
        raise UsageError(
            f"tenant must be a non-empty string, an integer or a UUID, got {safe_repr(tenant)}. "
            "To reach the dead letters of every tenant, leave the argument out."
        )
    return read_text(tenant if isinstance(tenant, str) else str(tenant), "tenant")  # str() of an enum is its name


def read_id(letter_id: object) -> int:
    """Return an ID that is given as an integer or as its digits. One that is out of range becomes the unused 0."""
    if isinstance(letter_id, str) and re.fullmatch(r"[0-9]{1,100}", letter_id):
        letter_id = int(letter_id)
    if isinstance(letter_id, bool) or not isinstance(letter_id, int):
        raise UsageError(
            f"letter_id must be the integer .id of one dead letter, got {safe_repr(letter_id)}. "
            "To find that of a job, call list(job_id=…)."
        )
    return letter_id if 0 < letter_id <= _LARGEST else 0


def read_count(value: object, name: str) -> int:
    """Return a number of rows."""
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise UsageError(f"{name} must be a non-negative integer, got {safe_repr(value)}.")
    return min(value, _LARGEST)


def read_flag(value: object, name: str) -> bool:
    """Return a boolean. Nothing is converted, because a form's "false" would count as true."""
    if not isinstance(value, bool):
        raise UsageError(f"{name} must be True or False, got {safe_repr(value)}.")
    return value


def read_text(value: object, name: str, *, may_be_empty: bool = False) -> str:
    """Return a string that PostgreSQL can store."""
    if not isinstance(value, str) or not (may_be_empty or value.strip()):
        raise UsageError(f"{name} must be a {'' if may_be_empty else 'non-empty '}string, got {safe_repr(value)}.")
    if clean(value) != value:
        raise UsageError(f"{name} must not contain NUL or a lone surrogate, got {safe_repr(value)}.")
    return str.__str__(value)


def _read_choice(value: object, name: str, choices: Sequence[str]) -> str:
    if value not in choices:
        raise UsageError(f"{name} must be one of {', '.join(choices)}, got {safe_repr(value)}.")
    return read_text(value, name)


def _read_task(task: Any) -> str:
    if not isinstance(task, Task | str):
        raise UsageError(f"task must be a task or its name, got {safe_repr(task)}.")
    return read_text(task if isinstance(task, str) else task.name, "task", may_be_empty=True)


def _read_job_id(job_id: object) -> str:
    if not isinstance(text := normalize_id(job_id), str):
        raise UsageError(f"job_id must be a string, an integer or a UUID, got {safe_repr(job_id)}.")
    return job_key(text, b"")


def _read_time(value: object, name: str) -> datetime | None:
    if value is not None and (not isinstance(value, datetime) or value.utcoffset() is None):
        raise UsageError(f"{name} must be a datetime with a time zone, got {safe_repr(value)}.")
    return value
