"""The steps of a job with `status=True`: record its start and result, and lose the race against a cancellation."""

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session

from harness.core.failure import Reason
from harness.core.outcome import Completed, Outcome
from harness.core.status import build_cancellation_failure
from harness.core.validation import Arguments
from harness.db.direct import DirectSql
from harness.delivery.context import Context, Failed
from harness.delivery.progress import REPORTERS, Reporter
from harness.delivery.steps import OptionStep
from harness.store.holders import RUN
from harness.store.status import JobColumns

#: The retry decision replaces its message with that of the cancellation.
_CANCELLED = Failed(build_cancellation_failure(""), final=Reason.revoked)


class StatusStep(OptionStep):
    """Keeps a job's status.

    Args:
        encode: Serializes the handler's result. Never raises.
        binding: Whether a cancellation keeps the job from committing, which requires that it has no other effects.
    """

    commits_eagerly = True

    def __init__(self, encode: Callable[[Any], bytes | None], *, binding: bool) -> None:
        self.encode, self.binding = encode, binding

    def acquire(self, context: Context, arguments: Arguments, session: Session) -> Failed | None:
        store, delivery, sql = context.store, context.delivery, DirectSql.of(session)
        store.statuses.require(sql)
        if store.statuses.start(
            sql, JobColumns.of(delivery.arrival), context.claim, delivery.worker, binding=self.binding
        ):
            return _CANCELLED
        if context.spec is not None and context.spec.atomic:  # with atomic=False, the claim has this lease already
            store.holders.add(sql, context.holder, capacity=0)
            context.names[RUN] = 1
        REPORTERS[delivery.key] = Reporter(context.database, store.statuses, delivery.key, context.claim)
        return None

    def before_commit(self, context: Context, sql: DirectSql, *, final: bool) -> Failed | None:
        statuses, owner = context.store.statuses, JobColumns.of(context.delivery.arrival)
        if final:
            _flush_progress(context)  # a client that stops polling at `done` must have seen the last report
            proceeds = statuses.finish(sql, owner, self.encode(context.result), unless_cancelled=self.binding)
        else:
            proceeds = not (self.binding and statuses.lock_outcome(sql, owner))
        return None if proceeds else _CANCELLED

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        if _flush_progress(context):
            REPORTERS.pop(context.delivery.key, None)
        if isinstance(outcome, Completed) and outcome.result is not context.result:  # it returned after job.commit()
            with context.begin("late_result") as session:
                owner, result = JobColumns.of(context.delivery.arrival), self.encode(outcome.result)
                context.store.statuses.finish(DirectSql.of(session), owner, result, unless_cancelled=False)


def _flush_progress(context: Context) -> bool:
    """Store the run's last report. Return False if it has no reporter."""
    reporter = REPORTERS.get(context.delivery.key)
    if reporter is None or reporter.run != context.claim:
        return False
    reporter.flush()
    return True
