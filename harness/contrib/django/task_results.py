"""Build the `TaskResult`s of `django.tasks` from the harness's tables.

An unfinished or failed task is described by its stored message. A successful one has no message left, so its job
returns the whole `TaskResult` as JSON.
"""

import builtins
import json
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from django.conf import settings
from django.db import InterfaceError, OperationalError, connections
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone
from django.utils.module_loading import import_string

from harness.app import Harness
from harness.brokers.messages import decode_arguments
from harness.contrib.django.project import get_alias
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure_records import PartialFailure
from harness.features.status.queries import Statuses
from harness.jobs.send.caller import execute
from harness.outcomes.state import JobState
from harness.outcomes.status import JobStatus
from harness.store.fence import Key
from harness.store.inbox import load_message
lazy from harness.ops.jobs.status import build_status, read_rows, resolve_merged  # a producer may never read one

#: The message header that holds the value of `describe`.
HEADER = "harness_django_task"
#: The tasks that have a job, by its name. An import path may lead to the bare function, as after `send = task(helper)`.
TASKS: dict[str, Task] = {}
_STATUSES = {JobState.waiting: TaskResultStatus.READY, JobState.running: TaskResultStatus.RUNNING}
_TIMES = ("started_at", "last_attempted_at", "finished_at")


def build_ready(task: Task, result_id: str, args: Any, kwargs: Any, backend: str) -> TaskResult:
    """Return the result of a task that is being enqueued. Raises TypeError for arguments that are not JSON."""
    fields: dict[str, Any] = {"args": args, "kwargs": kwargs, "backend": backend, "errors": [], "worker_ids": []}
    times: dict[str, Any] = dict.fromkeys(_TIMES) | {"enqueued_at": timezone.now()}
    return TaskResult(task=task, id=result_id, status=TaskResultStatus.READY, **fields, **times)


def build_running(
    task: Task, result_id: str, args: Any, kwargs: Any, details: str | None, worker: str, earlier: TaskResult | None
) -> TaskResult:
    """Return the result of an attempt that starts now. `earlier` supplies the failures of the previous ones."""
    now = timezone.now()
    errors = earlier.errors if earlier else []
    return replace(
        _restore(task, result_id, args, kwargs, details),
        status=TaskResultStatus.RUNNING,
        started_at=earlier.started_at if earlier else now,
        last_attempted_at=now,
        errors=errors,
        worker_ids=[*(earlier.worker_ids[: len(errors)] if earlier else ()), worker],
    )


def with_return_value(result: TaskResult, value: Any) -> TaskResult:
    """Set a result's return value in place, as Django's own backends do."""
    object.__setattr__(result, "_return_value", value)
    return result


def describe(result: TaskResult) -> str:
    """Serialize how a task was enqueued."""
    task = result.task
    fields = {"backend": result.backend, "priority": task.priority, "queue_name": task.queue_name}
    return json.dumps(fields | {"run_after": _format(task.run_after), "enqueued_at": _format(result.enqueued_at)})


def dump(result: TaskResult) -> dict[str, Any]:
    """Convert a successful result to JSON types."""
    return {
        HEADER: describe(result),
        "args": result.args,
        "kwargs": result.kwargs,
        "return_value": result.return_value,
        "errors": [asdict(error) for error in result.errors],
        "worker_ids": result.worker_ids,
        **{name: _format(getattr(result, name)) for name in _TIMES},
    }


def load(harness: Harness, result_id: str, *, own: bool = False) -> TaskResult | None:
    """Read a result on Django's connection or, with `own`, on the harness's. Return None if it is unknown."""
    connection = connections[get_alias(harness)]
    try:
        return _load(harness, result_id, own=own)
    except DatabaseUnavailable, InterfaceError, OperationalError:  # the server may have closed an idle connection
        if not own and connection.connection is not None and not connection.is_usable():
            if not connection.autocommit:
                raise  # the caller's transaction is lost
            connection.close()
        return _load(harness, result_id, own=own)


def _load(harness: Harness, result_id: str, *, own: bool) -> TaskResult | None:
    with harness.database.begin("status") as session:
        reader = session if own else connections[get_alias(harness)]
        for _ in range(2):  # the task may succeed between the two statements
            if not (rows := read_rows(harness, session, [result_id], reader)):
                return None
            status = build_status(harness, rows[0])
            if status.state is JobState.done and status.result is None:
                break
            if (task := _import_task(status.task)) is None:
                return None
            if status.state is JobState.done:
                return _load_successful(task, result_id, status.result)
            key = Key(status.job_id, status.consumer)
            if stored := execute(harness, reader, harness.store.get(Statuses).read_message(key, rows[0].letter_id)):
                return _load_unsuccessful(harness, task, status, rows[0], stored[0])
    return _load_merged(harness, result_id, resolve_merged(harness, [status])[0])


def _load_merged(harness: Harness, result_id: str, status: JobStatus) -> TaskResult | None:
    """Give a unique task that was merged the result of its survivor. One that was skipped has failed."""
    if status.merged_into is not None:
        survivor = load(harness, status.merged_into, own=True)
        return survivor and with_return_value(replace(survivor, id=result_id), survivor._return_value)
    if status.state is not JobState.cancelled or (task := _import_task(status.task)) is None:
        return None
    result = _restore(task, result_id, (), {}, None)
    errors = [_build_error({"error_type": "Cancelled", "message": str(status.error)})]
    return replace(result, status=TaskResultStatus.FAILED, finished_at=_localize(status.finished_at), errors=errors)


def _import_task(path: str) -> Task | None:
    try:
        found = import_string(path)
    except ImportError, ValueError, TypeError:  # any string can be the name of a job
        found = None
    return found if isinstance(found, Task) else TASKS.get(path)


def _load_successful(task: Task, result_id: str, stored: Any) -> TaskResult | None:
    if not isinstance(stored, dict):
        return None  # pruned or erased
    times: dict[str, Any] = {name: _parse(stored[name]) for name in _TIMES}
    result = replace(
        _restore(task, result_id, stored["args"], stored["kwargs"], stored[HEADER]),
        status=TaskResultStatus.SUCCESSFUL,
        errors=[TaskError(**error) for error in stored["errors"]],
        worker_ids=stored["worker_ids"],
        **times,
    )
    return with_return_value(result, stored["return_value"])


def _load_unsuccessful(harness: Harness, task: Task, status: JobStatus, row: Any, stored: Any) -> TaskResult:
    message = load_message(stored)
    failures: list[PartialFailure] = json.loads(stored.failures)
    try:
        args, kwargs = decode_arguments(harness.app, message)
    except Exception:  # erased
        args = ()
        kwargs = {}
    workers = [failure.get("worker", "") for failure in failures] if row.started_at else []
    if row.binding:  # it has been cancelled, but its worker has yet to record that
        failures, workers = (
            [*failures, {"error_type": "Cancelled", "message": row.cancellation}],
            [*workers, row.worker],
        )
    running: list[Any] = [status.worker] if status.state is JobState.running else []
    return replace(
        _restore(task, status.job_id, args, kwargs, message.headers.get(HEADER)),
        status=_STATUSES.get(status.state, TaskResultStatus.FAILED),
        started_at=_localize(row.started_at),
        last_attempted_at=_localize(row.attempted_at),
        finished_at=_localize(status.finished_at),
        errors=[_build_error(failure) for failure in failures],
        worker_ids=[*workers, *running],
    )


def _build_error(failure: PartialFailure) -> TaskError:
    """Convert a recorded failure. One without an exception, such as a crash, gets the class that errbacks see."""
    name = failure["error_type"]
    if "." not in name:
        known = {"Cancelled": "harness.Cancelled"}.get(name, "harness.canvas.callbacks.DeadLettered")
        name = f"builtins.{name}" if hasattr(builtins, name) else known
    traceback = failure.get("traceback") or f"{failure['error_type']}: {failure['message']}"
    return TaskError(exception_class_path=name, traceback=traceback)


def _restore(task: Task, result_id: str, args: Any, kwargs: Any, details: str | None) -> TaskResult:
    """Return a result as it was when it was enqueued. `details` is None for a message that was sent through Celery."""
    fields = json.loads(details) if details else {}
    enqueued_at = _parse(fields.pop("enqueued_at", None))
    run_after = _parse(fields.pop("run_after", None))
    task = task.using(**fields, run_after=run_after)
    return replace(build_ready(task, result_id, args, kwargs, task.backend), enqueued_at=enqueued_at)


def _format(moment: datetime | None) -> str | None:
    return moment.isoformat() if moment else None


def _parse(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text) if text else None


def _localize(moment: datetime | None) -> datetime | None:
    return timezone.make_naive(moment) if moment and timezone.is_aware(moment) and not settings.USE_TZ else moment
