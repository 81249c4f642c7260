"""Name the form that works when one transaction surprises a job's author."""

from collections.abc import Iterator
from itertools import islice

from celery.exceptions import MaxRetriesExceededError, Retry, SoftTimeLimitExceeded
from celery.exceptions import TimeoutError as ResultTimeout

from harness.core.errors import RetryLater, TransactionRefused
from harness.failures.reasons import WAITED_FOR_SEND
from harness.jobs.options.option import warn_once
from harness.transaction.changes import MAX_LINKS
from harness.transaction.transaction import JobTransaction

_FAILURE_WRITE = (
    "saved a change while it handled an error, and then failed with that error. The change is rolled back with the "
    "job's other writes, which is right if it only undid them. To keep a status, write it in on_failure, or in "
    "on_retry if another attempt follows. A row of a log can also be added in `with job.outside_transaction():`, with "
    "a new session on SQLAlchemy, unless it has a foreign key to a row that the job has inserted or locked."
)
_ATTEMPT_WRITE = (
    "called retry() after writes that a plain task would have committed. In a job they are rolled back, which is right "
    "if the next attempt makes them again. If they must survive the retry, pass atomic=False, or call "
    'job.checkpoint(state) first unless the job has effects="external".'
)
_RETRY_AFTER_COMMIT = (
    "called retry() after commit(), or raised RetryLater. With defer_commits=True the retry would undo that commit. To "
    "keep it, pass atomic=False in place of defer_commits=True, or call job.checkpoint(state) instead of commit() "
    'unless the job has effects="external". To undo it and wait, raise harness.NotReady.'
)


def advise_on_failure(transaction: JobTransaction, error: BaseException) -> None:
    """Warn of the changes that `error` rolls back, and add the fix to a timeout that follows a deferred send.

    Raises:
        TransactionRefused: `error` is a retry that would undo a `commit()` of the handler.
    """
    changes = transaction.changes
    task = transaction.options.task
    reasons = list(islice(_follow_reasons(error), MAX_LINKS))
    if any(map(changes.has_change_for, reasons)):
        warn_once(f"Job {task} {_FAILURE_WRITE}")
    # A retry for an error is meant to undo the attempt. Django commits whatever no block has rolled back.
    asks_for_retry = isinstance(error, Retry | RetryLater) and not isinstance(error, MaxRetriesExceededError)
    is_plain_retry = asks_for_retry and not changes.is_own(error.__context__)
    if is_plain_retry and changes.has_deferred_commit and transaction.options.defer_commits:
        raise TransactionRefused(f"Job {task} {_RETRY_AFTER_COMMIT}") from error
    has_django_write = changes.first_plain_write is not None and transaction.django_alias is not None
    if is_plain_retry and has_django_write and isinstance(error, Retry):  # a plain task has no RetryLater
        warn_once(f"Job {task} {_ATTEMPT_WRITE}")
    for reason in reasons if changes.has_sent else ():
        if type(reason) in (ResultTimeout, SoftTimeLimitExceeded) and WAITED_FOR_SEND not in str(reason):
            reason.args = (f"{reason} {WAITED_FOR_SEND}".lstrip(),)


def _follow_reasons(error: BaseException | None) -> Iterator[BaseException]:
    """Yield `error` and those that it was raised for. Other contexts are incidental, as in `get_or_create()`."""
    while error is not None:
        yield error
        if isinstance(error, Retry):
            yield from filter(None, [getattr(error, "error", error.exc)])
        is_for_context = isinstance(error, Retry) or error.__suppress_context__
        error = error.__cause__ or (error.__context__ if is_for_context else None)
