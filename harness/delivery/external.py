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

from sqlalchemy.orm import Session

from harness.arguments.validation import Arguments
from harness.core.failpoints import failpoint
from harness.db.charsets.encoding import escaping
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable, ErrorKind
from harness.db.tripwire import Support
from harness.delivery.claims import ClaimedAttempt, as_unknown
from harness.delivery.context import Context, Failed, HandlerCall, Held, Result, Rollback
from harness.delivery.job import Job, build_job
from harness.delivery.protocol import take_claim
from harness.delivery.types import MAX_TIMEOUT_MS, Claim
from harness.failures.failure import Failure, Kind, classify
from harness.outcomes.outcome import Outcome
from harness.store.fence import FenceState
from harness.transaction.error_kinds import classify_error
from harness.transaction.handler import call_handler
from harness.transaction.types import Committed

log = logging.getLogger("harness")

#: The claim whose handler this thread called last. A delivery that is restarted must not call it again.
_called = threading.local()


class ExternalAttempt(ClaimedAttempt):
    """An attempt whose handler's writes commit together with `done`."""

    #: The database's support for the tripwire. It is read with the claim, so the handler starts outside a transaction.
    _tripwire = Support()

    def __init__(self, context: Context, call: HandlerCall, arguments: Arguments) -> None:
        super().__init__(context, call, arguments)
        assert self.spec.external is not None
        claim = Claim.of(context.delivery.claim, self.spec.external)
        self.margin = self.spec.external.margin
        self.limit = claim.limit
        self._is_supervised = claim.sent
        self._called = getattr(_called, "number", None) == context.claim
        self.is_claimed = self._may_be_done = self._called
        # A delivery that is restarted may have claimed the job already.
        self._claim_sent = True
        self._returned = False
        #: The result to record after the handler has run. None if the only step left is to mark the job as done.
        self._failure: Failure | None = _outcome_lost("the run was cut off")

    def run(self) -> Result:
        if ending := self.prepare():
            return ending
        return self.open().run(self._run_stages)

    def _run_stages(self) -> Result:
        self._arm_guard()
        if failed := self.execute():
            return failed
        return self.confirm()

    def prepare(self) -> Result | None:
        if not self._called:
            return self.claim()
        if self._failure is not None:
            return self._fail(self._failure)
        with self.context.begin("done") as session:  # the handler wrote nothing, so any connection will do
            if refused := self._write_done(session):
                raise Rollback
            self._may_be_done = True
        return refused or self.complete()

    def write_claim(self, session: Session) -> Result | None:
        if (refused := super().write_claim(session)) is None:
            self._tripwire = self.context.store.tripwire.find(DirectSql.of(session), per_job=False)
        return refused

    def store_message(self, session: Session) -> None:
        self.mark_claimed(session, self.limit + self.margin)

    def _arm_guard(self) -> None:
        self.transaction.guard.tripwire.support = self._tripwire
        if self.context.leases:
            self.transaction.guard.tripwire.companions = (self.context.store.holders.build_pin(self.context.claim),)
        # No transaction stays open during the external call unless the handler begins one.
        self.transaction.guard.pending.append(self._limit_idle_time)

    def _limit_idle_time(self) -> None:
        """Set `idle_in_transaction_session_timeout` for the transaction, and have it end if this process dies."""
        timeout = int(min((self.limit + self.margin) * 1000, MAX_TIMEOUT_MS))
        raw = self.transaction.raw
        self.transaction.session.connection()
        raw.watch(partial(raw.run, f"SET LOCAL idle_in_transaction_session_timeout = {timeout}"))
        # Otherwise a statement that hangs would outlive its process, and keep the job's leases pinned.
        raw.watch(partial(raw.run, "SET LOCAL client_connection_check_interval = 2000"))

    def execute(self) -> Result | None:
        self._called = True
        _called.number = self.context.claim
        # Later than the parent's kill, and before the claim can be considered abandoned.
        alarm = kill_self_after(self.limit + self.margin / 2) if self._is_supervised else nullcontext()
        try:
            with alarm:
                call_handler(self.transaction, self._invoke, build_job(self.context.delivery, self.row))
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
        kind = classify_error(self.transaction, error)
        if classify(error).kind is Kind.transient and not self.call.is_stopped:
            if kind is ErrorKind.DISCONNECTED:
                return _outcome_lost("its connection to PostgreSQL broke in the handler", error)
            if kind in (ErrorKind.READ_ONLY, ErrorKind.OUT_OF_RESOURCES):
                return _outcome_lost("PostgreSQL could not serve the handler's session", error)
        return self.classify_error(error)

    def confirm(self) -> Result:
        transaction = self.transaction
        wrote = self.transaction.is_used
        failpoint("before done", self.key.job_id)
        try:
            with escaping(transaction.session):
                refused = self._write_done(transaction.session)
            if refused:
                self._failure = None
                return refused
            failpoint("done written", self.key.job_id)
            self._may_be_done = True
            committed = transaction.commit()
        except Exception as raised:
            error: BaseException = raised
        else:
            if isinstance(committed, Committed):
                failpoint("done committed", self.key.job_id)
                return self.complete()
            error = committed.error
        lost = classify_error(transaction, error) is ErrorKind.DISCONNECTED
        if wrote:  # if the commit did take place, recording the failure finds the job done
            problem = "the handler's writes were lost with its connection"
            return self._fail(_outcome_lost(problem, error) if lost else _commit_failed(error))
        self._failure = None
        raise DatabaseUnavailable(f"COMMIT was not confirmed: {error}") from error

    def _write_done(self, session: Session) -> Result | None:
        """Mark the job as done, unless the claim is no longer this delivery's."""
        held = take_claim(self.context, session, FenceState.DONE, self.context.claim)
        store = self.context.store
        if not isinstance(held, Held):
            return held
        if self.call.keep is not None:
            store.fence.keep_result(DirectSql.of(session), self.key, self.call.keep(self.result))
        if held.row is not None and held.row.letter_id is not None:
            store.dead_letters.resolve(session, self.key, self.context.delivery.worker)
        refused = self.run_steps_before_commit(DirectSql.of(session), final=True)
        return replace(refused, claim=self.context.claim) if isinstance(refused, Failed) else refused

    def _fail(self, failure: Failure) -> Failed:
        self._failure = failure
        return Failed(failure, claim=self.context.claim)

    def report_if_late(self, outcome: Outcome) -> None:
        """If the claim was abandoned before the handler ended, log that and note it in the dead letter."""
        if not self.is_late(outcome):
            return
        ended = f"ended with {self._failure.error_type}" if self._failure and not self._returned else "returned"
        log.error(
            "job %s: its handler %s after its claim had been given up. Its writes were rolled back, but its external "
            "effect may have taken place.",
            self.key.job_id,
            ended,
        )
        self.note_late_result(ended)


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


def build_abandoned_failure(work: HandlerCall | Failure) -> Failure:
    """Return the failure of an abandoned claim. `work` is a Failure if the worker saw the claim's process die."""
    if isinstance(work, Failure):
        return as_unknown(work)
    text = (
        "its claim has expired: the process that called its handler was killed, stopped or cut off from PostgreSQL "
        "before it could record the outcome, so the job may have taken effect"
    )
    return Failure(Kind.outcome_unknown, "ClaimExpired", text, fingerprint="outcome-unknown:expired")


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
