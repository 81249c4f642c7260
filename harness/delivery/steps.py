"""`OptionStep`: what a job option adds to the executor."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from sqlalchemy.orm import Session

from harness.core.outcome import Outcome
from harness.core.validation import Arguments
from harness.db.direct import DirectSql

if TYPE_CHECKING:
    from harness.delivery.context import Context, Result


class OptionStep:
    """Hooks into a delivery. Each returns None to continue, or the result that ends the attempt.

    `arguments` are the validated `(args, kwargs)`. A job that runs eagerly takes none of these steps, except for
    `before_commit` if `commits_eagerly` is set.
    """

    commits_eagerly = False

    def screen(self, context: Context, arguments: Arguments) -> Result | None:
        """Act before the fence is taken, in transactions of the step's own."""
        return None

    def acquire(self, context: Context, arguments: Arguments, session: Session) -> Result | None:
        """Take what the job needs, with `harness.delivery.leases.take`, once its fence is taken.

        All steps share one short transaction, apart from the job's. It is rolled back if any returns a result.
        """
        return None

    def before_handler(self, context: Context) -> None:
        """Act once everything is acquired and committed, just before the handler is called."""

    def before_commit(self, context: Context, sql: DirectSql, *, final: bool) -> Result | None:
        """Write in the transaction that commits a checkpoint or, if `final`, completes the job."""
        return None

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        """Act on a committed outcome, before the run's leases are released. An exception is only logged."""


def first_result(results: Iterable[Result | None]) -> Result | None:
    """Run steps until one ends the attempt."""
    return next((result for result in results if result is not None), None)
