"""`OptionStep`: the hooks through which a job option extends the executor."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy.orm import Session

from harness.arguments.message import MessageChanges
from harness.arguments.validation import Arguments
from harness.db.dbapi.direct import DirectSql
from harness.delivery.context import Context, Held, Result, Rollback
from harness.delivery.protocol import check_age, take_ownership
from harness.outcomes.outcome import Outcome
from harness.store.fence import FenceState


class OptionStep:
    """Hooks into a delivery. Each returns None to continue, or the result that ends the attempt.

    `arguments` are the validated `(args, kwargs)`. A job that runs eagerly takes none of these steps, except for
    `before_commit` if `commits_eagerly` is set.
    """

    commits_eagerly = False

    def before_trace(self, context: Context, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Outcome | None:
        """Commit an outcome for a new job before Celery reports it as started. The arguments are not validated yet."""
        return None

    def screen(self, context: Context, arguments: Arguments) -> Result | None:
        """Act before the fence is taken, in transactions of the step's own."""
        return None

    def acquire(self, context: Context, arguments: Arguments, session: Session) -> Result | None:
        """Take what the job needs, with `harness.delivery.leases.take`.

        All steps share one short transaction, which holds the fence and ends before the job's own begins. It is rolled
        back if any returns a result.
        """
        return None

    def acquire_alone(self, context: Context, arguments: Arguments) -> Result | None:
        """Acquire and commit, if no other step has to share the transaction. A step may have a cheaper way."""
        return _acquire_together(context, [self], arguments)

    def undo_acquire(self, context: Context) -> None:
        """Take back what `acquire` committed besides leases, because the handler was not called after all.

        Another delivery may have taken the fence in between, or the job may have to wait for its lock.
        """

    def before_handler(self, context: Context) -> None:
        """Act just before the handler is called. The job's transaction may be open, so this must not connect."""

    def before_commit(self, context: Context, sql: DirectSql, *, final: bool) -> Result | None:
        """Write in the transaction that commits a checkpoint or, if `final`, completes the job."""
        return None

    def before_decision(self, context: Context, sql: DirectSql) -> None:
        """Write in the transaction that records a failure, before it looks for a cancellation."""

    def before_change(self, context: Context, session: Session, changes: MessageChanges) -> MessageChanges:
        """Return the changes to store for a retry that alters the job's message."""
        return changes

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        """Act on a committed outcome, before the run's leases are released. An exception is only logged."""

    def after_result(self, job: Any, result: object, state: str, traceback: str | None = None) -> None:
        """Act once the result backend has the result or error of a `FinishedJob`."""

    def after_duplicate(self, job: Any) -> None:
        """Act on a `FinishedJob` whose delivery was stale or a duplicate, before its callbacks."""


def acquire_all(context: Context, steps: Sequence[OptionStep], arguments: Arguments) -> Result | None:
    """Commit what the steps acquire, so that other jobs see it and the job needs one connection at a time."""
    undo_acquire_all(context, steps)
    is_alone = len(steps) == 1
    refused = steps[0].acquire_alone(context, arguments) if is_alone else _acquire_together(context, steps, arguments)
    context.is_start_unused = refused is None
    return refused


def undo_acquire_all(context: Context, steps: Sequence[OptionStep]) -> None:
    """Undo `acquire_all`, unless the handler was called since."""
    if context.is_start_unused:
        for step in steps:
            step.undo_acquire(context)
        context.is_start_unused = False


def _acquire_together(context: Context, steps: Sequence[OptionStep], arguments: Arguments) -> Result | None:
    """Acquire under the fence, so that a copy of a running job waits without holding anything."""
    with context.begin("acquire") as session:
        sql = DirectSql.of(session)
        held = take_ownership(context, sql, FenceState.WAITING, needs_message=False)
        if not isinstance(held, Held):
            refused: Result | None = held
            raise Rollback
        late = None if held.checkpoint else check_age(context, sql, held.row)
        if refused := late or first_result(step.acquire(context, arguments, session) for step in steps):
            raise Rollback
        if held.row is None:  # only the broker has the job, and a fence would make its redelivery stale
            context.store.fence.forget(session, context.delivery.key)
    return refused


def first_result(results: Iterable[Result | None]) -> Result | None:
    """Run steps until one ends the attempt."""
    return next((result for result in results if result is not None), None)
