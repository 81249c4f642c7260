"""Run a job in the calling process, for `apply()` and `task_always_eager`."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.arguments.message import Message, digest, job_key
from harness.brokers.messages import TENANT
from harness.canvas import step
from harness.core.errors import HarnessError, TablesUnusable
from harness.core.ids import uuid7
from harness.core.job_ids import CONVERTED_ID
from harness.core.text import masked
from harness.db.errors import explain_setup_error
from harness.delivery.conflicts import conflict_failure
from harness.delivery.context import Conflict, Failed, HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind, has_requested_retry
from harness.jobs.success_hooks import ResultUnknown, has_success_hook
from harness.outcomes.outcome import Completed, Duplicate
from harness.runtime import JobBase
from harness.store.inbox import Arrival

log = logging.getLogger("harness")


def _asks_for_retry(failure: Failure) -> bool:
    is_requested = failure.kind is Kind.transient and failure.error is not None and has_requested_retry(failure.error)
    return (is_requested or failure.kind in (Kind.retry_later, Kind.not_ready)) and failure.attempts != 1


def run_eagerly(task: JobBase, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run the job's transaction and return its result. A duplicate returns the first run's result.

    No broker would redeliver the job, so an error is raised to the caller instead of being recorded.
    """
    harness = task.harness
    spec = task.spec
    args, kwargs = spec.signature.write(args, kwargs)
    job_id = job_key(task.request.id or uuid7(), b"")
    arrival = Arrival(
        service=spec.service,
        consumer=spec.consumer,
        task=spec.task,
        job_id=job_id,
        message=Message(b"", None, None, {}, {}, "eager"),
        digest=digest(args, kwargs),
        tenant=(task.request.headers or {}).get(TENANT),
        correlation_id=job_id,
    )
    call = HandlerCall(args, kwargs, task.invoke, step.encode_result, eager=True)
    converted_id = job_id if (task.request.headers or {}).get(CONVERTED_ID) == job_id else None
    match Executor(harness.build_context(Delivery(arrival, converted_id=converted_id), spec), call).run_once():
        case Completed(result):
            return result
        case Duplicate(stored):
            if not step.is_known_result(step.decode_result(stored)) and has_success_hook(task):
                raise ResultUnknown
            return step.first_result(stored)
        case Conflict(known, mine, has_run):
            raise HarnessError(conflict_failure(job_id, known, mine, has_run=has_run).message)
        case Failed(failure, error):
            schema = harness.settings.schema_name
            is_ours = isinstance(error, DBAPIError) and f"{schema}." in (error.statement or "")
            where = f"schema {schema!r} of {masked(harness.database_url)}"
            if isinstance(error, DBAPIError) and is_ours and (text := explain_setup_error(error, where)):
                raise TablesUnusable(f"{text}.") from error
            if _asks_for_retry(failure):
                log.warning(
                    "%s asked for a retry, but a job runs only once under task_always_eager or apply(). To have it "
                    "retried, send it to a worker. To test its retries, send it with the harness_jobs fixture of "
                    "pytest, and call harness_jobs.drain().",
                    task.name,
                )
            raise error or HarnessError(failure.message)
    return None
