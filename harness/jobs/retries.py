"""Translate Celery's `Task.retry()` into a failed attempt, which the inbox reschedules."""

import math
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from celery import Task
from celery.exceptions import MaxRetriesExceededError, Retry

from harness.core.errors import InvalidPayload, RetryLater, UsageError
from harness.core.failure import Failure, Kind, ask_retry
from harness.core.policy import GiveUp, decide
from harness.core.text import safe_repr
from harness.jobs.invocation import CURRENT_INVOCATION

#: Celery's default `max_retries`, as a distinct object. A task that leaves it unset follows the job's policy.
BY_POLICY: Final = float(Task.max_retries)


class RetryCalled(RetryLater, MaxRetriesExceededError):  # type: ignore[misc]
    """The error of an attempt that called `retry()` without `exc`."""

    __module__ = "harness.jobs.task"  # stored in results, dead letters and fingerprints


class _Retry(Retry):  # type: ignore[misc]
    """Keeps the original exception in `error`, because Celery replaces an `exc` that cannot be pickled."""

    def __init__(self, exc: Any, when: Any, attempts: float | None) -> None:
        super().__init__(exc=exc, when=when)
        self.error, self.attempts = exc if isinstance(exc, BaseException) else None, attempts


def check_arguments(task: Task, args: Any, kwargs: Any) -> None:
    """Raise `UsageError` if `retry()` was given arguments that differ from the job's."""
    if (args is None and kwargs is None) or task.request.called_directly:
        return
    signature = task.signature_of_handler
    current = task.request.args or (), task.request.kwargs or {}
    requested = current[0] if args is None else args, current[1] if kwargs is None else kwargs
    for candidate in (requested, (args or (), kwargs or {})):
        try:
            if signature.by_name(*signature.validate(*candidate)) == signature.by_name(*signature.validate(*current)):
                return
        except InvalidPayload:
            continue
    raise UsageError(
        "retry() cannot change a job's arguments: this attempt is rolled back, so new arguments could skip its work. "
        "Enqueue a new job and return, or count attempts with self.request.retries."
    )


def build_exception(
    task: Task, exc: Any, when: datetime | float | None, max_retries: int | None, options: Mapping[str, Any]
) -> BaseException:
    """Return the exception that `retry()` raises: `Retry`, or the final error if no attempt is left."""
    if unsupported := sorted(name for name, value in options.items() if value is not None and name != "expires"):
        raise UsageError(f"retry() of a job does not take {', '.join(unsupported)}.")
    exc = exc() if isinstance(exc, type) else exc
    if task.request.called_directly and isinstance(exc, BaseException):
        return exc
    limit = task.max_retries if max_retries is None else max_retries
    attempts = None if limit is BY_POLICY else math.inf if limit is None else limit + 1
    retry: BaseException = _Retry(exc, when, attempts)
    invocation = CURRENT_INVOCATION.get()
    if invocation is None or invocation.task is not task:
        return retry
    job, delay = invocation.job, _seconds_until(task.default_retry_delay if when is None else when)
    failure = Failure(Kind.retry_later, "Retry", "", delay=delay, attempts=attempts)
    invocation.exhausted = isinstance(decide(failure, job.attempt, task.spec.policy_for(job.queue)), GiveUp)
    if invocation.exhausted:
        if isinstance(exc, BaseException):
            return exc
        error = RetryCalled(delay, f"retry() called with no attempt left after {job.attempt}")
        error.task_args, error.task_kwargs = task.request.args, task.request.kwargs
        return error
    # Celery has published the retry by now, so catching the exception does not cancel it.
    invocation.pending_error = retry
    return retry


def unwrap(retry: Retry, default_delay: float) -> BaseException:
    """Return the error to record for `retry`, marked with the requested delay and limit."""
    delay = _seconds_until(default_delay if retry.when is None else retry.when)
    error: BaseException | None = getattr(retry, "error", retry.exc)
    if error is None:
        reason = retry.excs or (retry.__context__ and safe_repr(retry.__context__))
        error = RetryCalled(delay, retry.message or f"retry() called: {reason or 'without an error'}")
    if error.__traceback__ is None:
        error.__traceback__, error.__context__ = retry.__traceback__, retry.__context__
    ask_retry(error, delay, getattr(retry, "attempts", None))
    return error


def _seconds_until(when: Any) -> float:
    """Convert a countdown or an ETA to seconds from now."""
    if isinstance(when, datetime):
        now = datetime.now(UTC) if when.tzinfo else datetime.now()
        return max(0.0, (when - now).total_seconds())
    return max(0.0, float(when))
