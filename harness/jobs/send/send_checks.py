"""Reject or warn of a send that will not do what it seems to."""

import os
import warnings
from pathlib import Path
from uuid import UUID

import celery
from kombu.utils import json

from harness.core.errors import DualWrite, UsageError
from harness.core.job_ids import JobId, normalize_id
from harness.jobs.bases import overrides
from harness.jobs.invocation import CURRENT_INVOCATION
from harness.jobs.options.option import warn_once
from harness.jobs.send.sending import is_dual_write
from harness.runtime import JobBase
from harness.transaction.misuse.threads import find_thread_context


def reject_own_id(task: object, task_id: JobId | None) -> None:
    """Raise `UsageError` if the running job, or a thread of it, sends that job under its own ID."""
    if task_id is None:
        return
    thread = find_thread_context()
    running = thread.get(CURRENT_INVOCATION) if thread else CURRENT_INVOCATION.get()
    if running is not None and running.task is task and normalize_id(task_id) == running.job.id:
        raise UsageError(
            f"{running.task.name} sends itself under its own ID, so that message would be a duplicate and never run. "
            "To run the job again later, call self.retry() or raise NotReady. For a new job, use a new ID."
        )


def warn_of_id_for_text(task: JobBase, base: type, name: str, kind: type, serializer: str) -> None:
    """Warn of the wrong hint that a promoted task has most often. The worker still decides, as it may be newer."""
    later_classes = type(task).__mro__[type(task).__mro__.index(base) :]
    may_convert = any("apply_async" in vars(each) for each in later_classes if each not in base.__mro__)
    may_convert = may_convert or overrides(type(task), "before_start", base)
    if not may_convert and (kind is int or _keeps_uuid(serializer)):
        warn_once(
            f"Job {task.name} takes {name}: str, but is sent a value of type {kind.__name__}, so it will become a dead "
            f"letter. Send str({name}), or add `| {kind.__name__}` to the hint."
        )


def _keeps_uuid(serializer: str) -> bool:
    """Return whether a UUID is known to arrive as one. The application may have told kombu to write it as text."""
    return serializer == "pickle" or (serializer == "json" and json._encoders.get(UUID, (None,))[0] == "uuid")


#: The tasks for which a `DualWrite` warning was already issued.
_warned: set[str] = set()
#: The folders of the harness and Celery. A warning is attributed to the first caller outside them.
_LIBRARIES = (f"{Path(__file__).parents[2]}{os.sep}", f"{Path(celery.__file__).parent}{os.sep}")


def warn_of_dual_write(task: JobBase) -> None:
    """Warn, once per task and process, that a job was sent outside the handler's transaction."""
    if task.name in _warned or not is_dual_write(task.harness) or task.app.conf.task_always_eager:
        return
    _warned.add(task.name)
    text = (
        f"{task.name} is sent from inside of a handler but outside its transaction, so it is sent on every attempt, "
        "even one that rolls back. To send it once, on commit, use harness.enqueue(session, job, …) or set "
        "send_on_commit=True."
    )
    warnings.warn(DualWrite(text), skip_file_prefixes=_LIBRARIES)
