"""Claim a job's callbacks in the transaction that they follow, so that a crash cannot lose them unnoticed."""

from collections.abc import Callable
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.db import errors
from harness.db.dbapi.direct import DirectSql
from harness.transaction.callbacks import CommitCallbacks

#: Records that one job's callbacks have run.
type Release = Callable[[], None]


class PendingClaims:
    """The claims that one transaction has yet to write, or to release."""

    def __init__(self, callbacks: CommitCallbacks) -> None:
        self._callbacks = callbacks
        #: The jobs that have callbacks of their own in the queue, by ID.
        self.jobs: dict[str, Any] = {}
        #: One for each committed claim whose callbacks have run.
        self.releases: list[Release] = []

    def add_running_job(self) -> None:
        """Have the next commit claim the callbacks of the job that is running."""
        job = self._callbacks.job
        self.jobs[job.id] = job

    def write(self, sql: DirectSql, claim: Callable[[Any, DirectSql], Release]) -> list[Release]:
        """Call `claim` for each job, in the transaction that is about to commit."""
        jobs, self.jobs = self.jobs, {}
        sql.raw.run("SAVEPOINT harness_claims")
        try:
            return [claim(job, sql) for job in jobs.values()]
        except DBAPIError as error:  # the handler may have left its transaction read-only, or in a tenant's role
            if errors.sqlstate(error) not in (errors.INSUFFICIENT_PRIVILEGE, errors.READ_ONLY):
                raise
            sql.raw.run("ROLLBACK TO SAVEPOINT harness_claims")
            return []

    def release(self) -> None:
        """Record that the claimed callbacks have run."""
        while self.releases:
            try:
                self.releases[-1]()
            except Exception as error:  # only a soft time limit, which the handler has to see
                self._callbacks.timeout = error
            else:
                self.releases.pop()
