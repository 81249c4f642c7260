"""Attempts at jobs with `effects="external"`, which take two transactions.

The first claims the fence and stores the message in the inbox. The second commits the handler's writes together with
`done`. If the process dies in between, the relay finds the claim once it has expired. A handler whose outcome is
unknown is not called again: the job becomes an `outcome_unknown` dead letter.
"""

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.core.failure import Failure, Kind, classify
from harness.core.outcome import Outcome, Stale
from harness.db.direct import DirectSql
from harness.db.errors import DatabaseUnavailable, ErrorKind, is_lock_timeout
from harness.db.transaction import Committed
from harness.delivery.attempt import Attempt
from harness.delivery.conflicts import evict_conflicting_row
from harness.delivery.context import Call, Context, Failed, Held, NotOwner, Result, Rollback
from harness.delivery.protocol import check_age, take_claim, take_ownership
from harness.delivery.types import Claim, Job, build_job
from harness.store.fence import FenceState

log = logging.getLogger("harness")

#: The claim whose handler this thread called last. A delivery that is restarted must not call it again.
_called = threading.local()


class ExternalAttempt(Attempt):
    """An attempt that can be repeated during an outage, but calls its handler once."""

    def __init__(self, context: Context, call: Call, arguments: tuple[tuple[Any, ...], dict[str, Any]]) -> None:
        super().__init__(context, call, arguments)
        assert self.spec.external is not None
        self.margin, self.claim = self.spec.external.margin, Claim.of(context.delivery.claim, self.spec.external)
        self._called = getattr(_called, "number", None) == self.claim.number
        self._returned = False
        #: The result to record after the handler has run. None if the only step left is to mark the job as done.
        self._failure: Failure | None = _outcome_lost("the run was cut off")

    def prepare(self) -> Result | None:
        if not self._called:
            return self._claim()
        if self._failure is not None:
            return self._fail(self._failure)
        with self.context.begin("done") as session:  # the handler wrote nothing, so any connection will do
            if not self._write_done(session):
                raise Rollback
            return self._completed()
        return NotOwner()

    def _claim(self) -> Result | None:
        result = None
        try:
            with self.context.begin("claim") as session:
                if result := self._write_claim(session):
                    raise Rollback
        except DBAPIError as error:
            if is_lock_timeout(error):
                raise
            return Failed(self.spec.classify(error), error)
        return result

    def _write_claim(self, session: Session) -> Result | None:
        context, inbox, arrival = self.context, self.context.store.inbox, self.context.delivery.arrival
        held = take_ownership(context, DirectSql.of(session), FenceState.CLAIMED)
        if not isinstance(held, Held):
            # This delivery may have claimed the job already, and lost the reply to its COMMIT.
            fence = context.store.fence.get(session, self.key)
            self.row = inbox.lock(session, self.key, self.claim.number)
            return None if self.row and fence and fence.state is FenceState.CLAIMED else held
        if late := check_age(context, DirectSql.of(session), held.row):
            return late
        self.row = held.row
        # A producer's transaction, or a delivery that found the fence busy, may have inserted a row.
        if self.row is None and not inbox.add(session, arrival, deliveries=1):
            if evict_conflicting_row(session, context.store, arrival):
                inbox.add(session, arrival, deliveries=1)
            else:
                self.row = inbox.find(session, self.key)
        inbox.mark_claimed(session, self.key, self.claim.number, seconds_left=self.claim.limit + self.margin)
        return None

    def admit(self) -> None:
        # No transaction stays open during the external call unless the handler begins one.
        self.transaction.guard.pending.append(partial(self.transaction.limit_idle_time, self.claim.limit + self.margin))

    def execute(self) -> Result | None:
        self._called, _called.number = True, self.claim.number
        # Later than the parent's kill, and before the claim can be considered abandoned.
        alarm = kill_self_after(self.claim.limit + self.margin / 2) if self.claim.sent else nullcontext()
        try:
            with alarm:
                self.transaction.call(self._invoke, build_job(self.context.delivery, self.row))
        except BaseException as error:
            if self.call.interrupts(error):
                raise
            returned = self._returned or self.transaction.finishing
            return self._fail(_commit_failed(error) if returned else self._classify(error))
        return None

    def _invoke(self, session: Session, job: Job) -> None:
        self.result = self.call.invoke(*self.arguments, session, job)
        self._returned = True

    def _classify(self, error: BaseException) -> Failure:
        """Classify the handler's error. After a database failure, the external call may or may not have been made."""
        kind = self.transaction.classify(error)
        if classify(error).kind is Kind.transient:
            if kind is ErrorKind.DISCONNECTED:
                return _outcome_lost("its connection to PostgreSQL broke in the handler", error)
            if kind in (ErrorKind.READ_ONLY, ErrorKind.OUT_OF_RESOURCES):
                return _outcome_lost("PostgreSQL could not serve the handler's session", error)
        failure = self.spec.classify(error)
        return _as_unknown(failure) if failure.kind is Kind.timed_out else failure

    def confirm(self) -> Result:
        transaction, wrote = self.transaction, self.transaction.is_used
        failpoint("before done", self.key.job_id)
        try:
            if not self._write_done(transaction.session):
                self._failure = None
                return NotOwner()
            failpoint("done written", self.key.job_id)
            committed = transaction.commit()
        except Exception as raised:
            error: BaseException = raised
        else:
            if isinstance(committed, Committed):
                failpoint("done committed", self.key.job_id)
                return self._completed()
            error = committed.error
        lost = transaction.classify(error) is ErrorKind.DISCONNECTED
        if wrote:  # if the commit did take place, recording the failure finds the job done
            problem = "the handler's writes were lost with its connection"
            return self._fail(_outcome_lost(problem, error) if lost else _commit_failed(error))
        self._failure = None
        raise DatabaseUnavailable(f"COMMIT was not confirmed: {error}") from error

    def _write_done(self, session: Session) -> bool:
        """Mark the job as done. Return False if the claim is no longer this delivery's."""
        held, store = take_claim(self.context, session, FenceState.DONE, self.claim.number), self.context.store
        if not isinstance(held, Held):
            return False
        if self.call.keep is not None:
            store.fence.keep_result(DirectSql.of(session), self.key, self.call.keep(self.result))
        if held.row is not None and held.row.letter_id is not None:
            store.dead_letters.resolve(session, self.key, self.context.delivery.worker)
        return True

    def _fail(self, failure: Failure) -> Failed:
        self._failure = failure
        return Failed(failure, claim=self.claim.number)

    def report_if_late(self, outcome: Outcome) -> None:
        """If the claim was abandoned before the handler ended, log that and note it in the dead letter."""
        if not (self._called and isinstance(outcome, Stale)):
            return
        store, worker = self.context.store, self.context.delivery.worker
        ended = f"ended with {self._failure.error_type}" if self._failure and not self._returned else "returned"
        log.error(
            "job %s: its handler %s after its claim had been given up. Its writes were rolled back, but its external "
            "effect may have taken place.",
            self.key.job_id,
            ended,
        )
        try:
            with self.context.begin("late_return") as session:
                store.fence.get(session, self.key, lock=True)
                store.dead_letters.note(session, self.key, "came_late", handler=ended, worker=worker)
        except Exception as error:
            log.warning(
                "Could not record the late result in the dead letter of job %s: %s",
                self.key.job_id,
                type(error).__name__,
            )


@contextmanager
def kill_self_after(seconds: float) -> Iterator[None]:
    """Have the kernel end this process on time even if its parent has died, unless the application uses SIGALRM."""
    usable = (
        threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGALRM) is signal.SIG_DFL
        and signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    )
    if usable:
        signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        if usable:
            signal.setitimer(signal.ITIMER_REAL, 0.0)


def build_abandoned_failure(work: Call | Failure) -> Failure:
    """Return the failure of an abandoned claim. `work` is a Failure if the worker saw the claim's process die."""
    if isinstance(work, Failure):
        return _as_unknown(work)
    text = (
        "its claim has expired: the process that called its handler was killed, stopped or cut off from PostgreSQL "
        "before it could record the outcome, so the job may have taken effect"
    )
    return Failure(Kind.outcome_unknown, "ClaimExpired", text, fingerprint="outcome-unknown:expired")


def _as_unknown(failure: Failure) -> Failure:
    text = f"{failure.message}; its handler had been called, so the job may have taken effect"
    return replace(failure, kind=Kind.outcome_unknown, message=text)


def _outcome_lost(problem: str, error: BaseException | None = None) -> Failure:
    cause = classify(error) if error is not None else None
    detail = f" ({cause.error_type}: {cause.message})" if cause else ""
    text = f"{problem}{detail}: the job may have taken effect"
    return Failure(
        Kind.outcome_unknown, "OutcomeUnknown", text, cause.traceback if cause else "", "outcome-unknown:lost"
    )


def _commit_failed(error: BaseException) -> Failure:
    cause = classify(error)
    text = (
        "the handler returned, so its effect has most likely taken place, but its writes could not be committed: "
        f"{cause.error_type}: {cause.message}"
    )
    return replace(cause, kind=Kind.outcome_unknown, message=text)
