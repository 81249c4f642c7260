"""The steps of a job with `status=True`: record its start and result, and lose the race against a cancellation."""

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session

from harness.arguments.validation import Arguments
from harness.db.dbapi.direct import DirectSql
from harness.delivery.context import Context, Failed
from harness.delivery.progress import REPORTERS, Reporter
from harness.delivery.steps import OptionStep
from harness.failures.failure import Reason
from harness.features.status.queries import Finish, Start, Statuses
from harness.outcomes.outcome import Completed, Outcome
from harness.outcomes.status import build_cancellation_failure
from harness.store.leases.holders import RUN
from harness.store.running.stop_requests import JobColumns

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
        self.encode = encode
        self.binding = binding

    def acquire(self, context: Context, arguments: Arguments, session: Session) -> Failed | None:
        statuses = context.store.get(Statuses)
        sql = DirectSql.of(session)
        statuses.require(sql)
        takes_lease = context.spec is not None and context.spec.atomic  # otherwise the claim has this lease already
        # A crash that undoes the start also ends the job's transaction. A claim or another step's lease must survive.
        is_durable = not self.binding or len(context.steps) > 1
        start = statuses.start(
            sql, context.holder, binding=self.binding, takes_lease=takes_lease, is_durable=is_durable
        )
        if start.request:
            return _CANCELLED
        if takes_lease:
            context.leases[RUN] = 1
        context.notes[Start] = start
        return None

    def undo_acquire(self, context: Context) -> None:
        with context.database.autocommit("undo_start", context.delivery.key.job_id) as sql:
            context.store.get(Statuses).undo_start(sql, context.delivery.key, context.claim, context.notes[Start])

    def before_handler(self, context: Context) -> None:
        key = context.delivery.key
        if earlier := context.notes.get(Reporter):  # the handler is called again after a conflict or an outage
            earlier.withdraw()
        statuses = context.store.get(Statuses)
        context.notes[Reporter] = Reporter(context.database, context.store.stop_requests, key, statuses, context.claim)
        REPORTERS[key] = context.notes[Reporter]

    def before_commit(self, context: Context, sql: DirectSql, *, final: bool) -> Failed | None:
        statuses = context.store.get(Statuses)
        owner = JobColumns.of(context.delivery.arrival)
        if not final:
            return _CANCELLED if self.binding and statuses.lock_outcome(sql, owner) else None
        # Nobody waits for `RUN`. If it is the only lease, releasing it here saves a transaction after the commit.
        may_release = context.leases.keys() == {RUN} and context.store.holders.is_available(sql)
        run = context.claim if may_release else None
        finish = statuses.finish(sql, owner, self.encode(context.result), unless_cancelled=self.binding, run=run)
        context.notes[Finish] = finish
        if not finish.is_stored:
            return _CANCELLED
        _store_last_report(context, sql)
        return None

    def before_decision(self, context: Context, sql: DirectSql) -> None:
        if (requests := context.store.stop_requests).is_available(sql, per_job=True):
            requests.lock_outcome(sql, JobColumns.of(context.delivery.arrival))  # so that no cancellation is missed
        if context.store.holders.is_available(sql):  # otherwise the job would seem to run until its leases are released
            context.store.holders.release(sql, context.claim, RUN)
        _store_last_report(context, sql)

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        if reporter := context.notes.get(Reporter):
            if REPORTERS.get(context.delivery.key) is reporter:
                del REPORTERS[context.delivery.key]
            reporter.close()
        if not isinstance(outcome, Completed):
            return
        if (finish := context.notes.get(Finish)) and finish.is_released:
            del context.leases[RUN]
        if outcome.result is not context.result:  # it returned after job.commit()
            with context.begin("late_result") as session:
                owner = JobColumns.of(context.delivery.arrival)
                result = self.encode(outcome.result)
                context.store.get(Statuses).finish(DirectSql.of(session), owner, result, unless_cancelled=False)


def _store_last_report(context: Context, sql: DirectSql) -> None:
    """Store the last report with the outcome, because a client may stop polling once it sees that."""
    if reporter := context.notes.get(Reporter):
        reporter.store_with_outcome(sql)
