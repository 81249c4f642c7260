"""Integers and UUIDs as job IDs. Each stands for its text, so `41` and `"41"` are one job.

Releases before 0.8 stored such an ID as a hash, as `job_key` still does for a plain task. A message whose ID was
converted says so in a header, so that a job with a generated UUID does not pay for a look at the hashed fence.
"""

import hashlib
from contextlib import suppress
from typing import Any
from uuid import UUID

from harness.core.errors import UsageError
from harness.core.text import format_int

JobId = str | int | UUID

#: Repeats the message's ID if that was given as an integer or a UUID.
CONVERTED_ID = "harness_converted_id"
_ENQUEUE_ONLY = {
    "job_id": 'Use task_id= here, as in apply_async(args, task_id="order-1").',
    "delay": "Use countdown= here.",
    "ordering_key": "Use harness.enqueue(session, job.s(…), ordering_key=…).",
}


def normalize_id(job_id: Any) -> Any:
    """Return an integer or a UUID as text, and any other value unchanged."""
    if isinstance(job_id, UUID):
        return str(job_id)
    return format_int(job_id) if isinstance(job_id, int) and not isinstance(job_id, bool) else job_id


def normalize_task_id(options: dict[str, Any]) -> None:
    """Convert `task_id` in the options of a job's message, and note that in its headers."""
    given = options.get("task_id")
    if (text := normalize_id(given)) is not given:
        options["task_id"] = text
        options["headers"] = {**(options.get("headers") or {}), CONVERTED_ID: text}


def reject_enqueue_options(task: str, options: dict[str, Any]) -> None:
    """Raise UsageError for `job_id=` and the other options of `enqueue`, which Celery's sends would ignore."""
    for name, advice in _ENQUEUE_ONLY.items():
        if options.get(name) is not None:
            raise UsageError(f"{task}: only harness.enqueue() supports {name}=. {advice}")


def hash_id(text: str) -> str:
    """Return the job ID under which earlier releases stored the integer or UUID with this text."""
    return "sha256:" + hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


def list_forms(job_id: str) -> list[JobId]:
    """Return the values that stand for a job ID: the text itself, and its integer or UUID if it has one."""
    forms: list[JobId] = [job_id]
    for parse in (int, UUID):
        with suppress(ValueError):
            forms.append(parse(job_id))
    return [form for form in forms if str(form) == job_id]
