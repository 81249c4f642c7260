"""`OptionStep`: the hooks through which a job option extends the executor."""

from collections.abc import Iterable, Sequence

from sqlalchemy.orm import Session

from harness.core.outcome import Outcome
from harness.core.validation import Arguments
from harness.db.direct import DirectSql
from harness.delivery.context import Context, Result, Rollback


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

    def acquire_alone(self, context: Context, arguments: Arguments) -> Result | None:
        """Acquire and commit, if no other step has to share the transaction. A step may have a cheaper way."""
        return _acquire_together(context, [self], arguments)

    def before_handler(self, context: Context) -> None:
        """Act once everything is acquired and committed, just before the handler is called."""

    def before_commit(self, context: Context, sql: DirectSql, *, final: bool) -> Result | None:
        """Write in the transaction that commits a checkpoint or, if `final`, completes the job."""
        return None

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        """Act on a committed outcome, before the run's leases are released. An exception is only logged."""


def acquire_all(context: Context, steps: Sequence[OptionStep], arguments: Arguments) -> Result | None:
    """Commit what the steps acquire, apart from the job's transaction, so that other jobs see it at once."""
    if len(steps) == 1:
        return steps[0].acquire_alone(context, arguments)
    return _acquire_together(context, steps, arguments)


def _acquire_together(context: Context, steps: Sequence[OptionStep], arguments: Arguments) -> Result | None:
    with context.begin("acquire") as session:
        if refused := first_result(step.acquire(context, arguments, session) for step in steps):
            raise Rollback
    return refused


def first_result(results: Iterable[Result | None]) -> Result | None:
    """Run steps until one ends the attempt."""
    return next((result for result in results if result is not None), None)
