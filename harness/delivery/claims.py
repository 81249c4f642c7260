"""Attempts that commit a claim before they call the handler: `effects="external"` and `atomic=False`.

The claim turns the fence into `claimed` and stores the message in the inbox, with the claim's number as generation.
"""

import logging
import time
from abc import abstractmethod
from dataclasses import replace

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.db.errors import is_lock_timeout
from harness.delivery.attempt import Attempt
from harness.delivery.conflicts import evict_conflicting_row
from harness.delivery.context import Failed, Held, Result, Rollback
from harness.delivery.protocol import check_age, explain_refusal, take_ownership
from harness.failures.failure import Failure, Kind
from harness.outcomes.outcome import Duplicate, Outcome, Stale
from harness.store.fence import FenceState
from harness.store.running.checkpoints import Checkpoint

log = logging.getLogger("harness")


class ClaimedAttempt(Attempt):
    """An attempt that can be repeated during an outage, but calls its handler once."""

    #: Whether the claim is known to be committed.
    is_claimed = False
    _called = False
    #: Whether the claim's COMMIT was sent, so that it may have taken effect without a confirmation.
    _claim_sent = False
    #: Whether this run may have completed the job without a confirmation.
    _may_be_done = False

    @property
    def is_called(self) -> bool:
        """Whether the handler has been called."""
        return self._called

    def claim(self) -> Result | None:
        """Commit the claim, or return why the job cannot start."""
        refused = None
        try:
            if self._claim_sent or not self.claim_at_once():
                with self.context.begin("claim") as session:
                    if refused := self.write_claim(session):
                        raise Rollback
                    self._claim_sent = True
        except DBAPIError as error:
            if is_lock_timeout(error):
                raise
            return Failed(self.spec.classify(error), error)
        if refused is None:
            self.run_steps_before_handler()
        self.is_claimed = refused is None
        self._admitted = time.perf_counter()
        return refused

    def claim_at_once(self) -> bool:
        """Commit the claim in one round trip, if the job is new and has nothing to wait for."""
        return False

    def write_claim(self, session: Session) -> Result | None:
        context = self.context
        sql = DirectSql.of(session)
        if sql.is_ambiguous(self.key.job_id + self.key.consumer):
            return self.reject_ambiguous_key()
        check = context.build_sender_check(sql, context.delivery)
        held = take_ownership(context, sql, FenceState.CLAIMED, check=check)
        if not isinstance(held, Held):
            return None if self._claim_sent and self._find_own_claim(session) else explain_refusal(held, check)
        self.row = held.row
        self.progress = Checkpoint.decode(held.checkpoint)
        if not self.progress.number and (late := check_age(context, sql, held.row)):
            return late
        if wait := self.store_message(session):
            return wait
        return self.run_steps_at_admission(session)

    def _find_own_claim(self, session: Session) -> bool:
        self.context.store.fence.set_lock_timeout(session, self.context.timeouts.fence_wait_ms)
        fence = self.context.store.fence.get(session, self.key)
        self.row = self.context.store.inbox.lock(session, self.key, self.context.claim)
        return bool(self.row and fence and fence.state is FenceState.CLAIMED)

    @abstractmethod
    def store_message(self, session: Session) -> Result | None:
        """Write the claim's inbox row."""

    def mark_claimed(self, session: Session, seconds: float) -> None:
        """Give the job an inbox row that belongs to the claim, and becomes due in `seconds`."""
        store = self.context.store
        arrival = self.context.delivery.arrival
        # A producer's transaction, or a delivery that found the fence busy, may have inserted a row.
        if self.row is None and not store.inbox.add(session, arrival, deliveries=1):
            if evict_conflicting_row(session, store, arrival):
                store.inbox.add(session, arrival, deliveries=1)
            else:
                self.row = store.inbox.find(session, self.key)
        store.inbox.mark_claimed(session, self.key, self.context.claim, seconds_left=seconds)

    def classify_error(self, error: BaseException) -> Failure:
        """Return the failure for what `invoke` has raised. With external effects, its outcome may be unknown."""
        external = self.spec.external
        if self.call.is_stopped:
            return replace(self.spec, external=None).classify(error)
        failure = self.spec.classify(error)
        if external is None or failure.kind in (Kind.outcome_unknown, Kind.invalid):
            return failure
        return as_unknown(failure) if failure.kind is Kind.timed_out or external.is_in_doubt(error) else failure

    def is_late(self, outcome: Outcome) -> bool:
        """Return whether the handler was called, and another delivery has decided or completed the job since."""
        is_done_by_other = isinstance(outcome, Duplicate) and not self._may_be_done
        return self._called and (isinstance(outcome, Stale) or is_done_by_other)

    @abstractmethod
    def report_if_late(self, outcome: Outcome) -> None:
        """Report a handler that ended after its claim had been given up."""

    def note_late_result(self, ended: str) -> None:
        """Add how the handler ended to the job's dead letter, if it has one. Never raises."""
        store = self.context.store
        worker = self.context.delivery.worker
        try:
            with self.context.begin("late_return") as session:
                store.fence.get(session, self.key, lock=True)
                store.dead_letters.note(session, self.key, "came_late", handler=ended, worker=worker)
        except Exception as error:
            message = "Could not record the late result in the dead letter of job %s: %s"
            log.warning(message, self.key.job_id, type(error).__name__)


def as_unknown(failure: Failure) -> Failure:
    """Return the failure of a job with external effects that did not finish its handler."""
    text = f"{failure.message}; its handler had been called, so the job may have taken effect"
    return replace(failure, kind=Kind.outcome_unknown, message=text)
