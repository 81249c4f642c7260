"""Queue the work that follows a job's commit, and run it once the commit is confirmed."""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from harness.failures.failure import Kind, classify
from harness.transaction.types import TransactionOptions

log = logging.getLogger("harness")

type Callback = Callable[[], object]


class CommitCallbacks:
    """The after-commit callbacks of one transaction. One that fails stops neither the others nor the job.

    Args:
        outside_job: Returns a context manager in which a failure can be recorded independently of the job.
    """

    #: The `Job` whose handler or callback is running.
    job: Any = None
    #: A soft time limit that has not reached the handler yet.
    timeout: BaseException | None = None

    def __init__(self, options: TransactionOptions, outside_job: Callable[[], AbstractContextManager[None]]) -> None:
        self._options = options
        self._outside_job = outside_job
        #: The callbacks that wait for the next commit.
        self.queue: list[Callback] = []
        #: In a shared transaction, gives a callback the task context of the job that is running.
        self.wrap: Callable[[Callback], Callback] = lambda callback: callback

    def bind(self, callback: Callback) -> Callback:
        """Tie a callback to the job that is running."""
        job = self.job
        wrapped = self.wrap(callback)

        def run() -> object:
            self.job = job
            return wrapped()

        return run

    def run(self) -> None:
        """Call the queued callbacks in order, and remove them."""
        started = 0
        try:
            for callback in self.queue:  # which may add more
                started += 1
                try:
                    callback()
                except Exception as error:
                    self.report_error(error)
        finally:
            del self.queue[:started]

    def report_error(self, error: Exception) -> None:
        """Log and record the failure of a callback."""
        options = self._options
        if classify(error).kind is Kind.timed_out:
            self.timeout = error
        message = "An after-commit callback of job %s raised %s. The job's writes are committed."
        if options.eager:
            log.error(message, options.task, type(error).__name__, exc_info=error)
        else:  # its dead letter has the message. An error line would become a Sentry event, with the job's arguments
            log.warning(message, options.task, type(error).__name__)
        if options.on_callback_error is not None:
            with self._outside_job():
                options.on_callback_error(self.job, error)
