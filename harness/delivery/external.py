"""Jobs whose effects are outside of the database: claimed first, done when the handler has returned.

Two transactions instead of one. The first claims the fence and has the inbox keep the message. The second commits what
the handler wrote through its session, together with `done`. If a process dies between them, the relay finds the claim
when its time is over. Nobody calls the handler again in doubt: the job becomes a dead letter, `outcome_unknown`.
"""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.core.failure import Failure, Kind, classify
from harness.core.outcome import Completed, Dead, Deferred, Duplicate, Stale
from harness.core.policy import Policy
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable, is_lock_timeout
from harness.db.session import WorkSession
from harness.delivery.attempt import (
    Handler,
    Keep,
    check_still_open,
    is_short_of_resources,
    open_session,
    refuse_late,
    swallowed_failure,
)
from harness.delivery.protocol import Abandoned, evict_other_content, settle, settle_alone, take_fence
from harness.delivery.types import Claim, Delivery, External, Failed, JobSpec, Limits, job_of
from harness.delivery.verdict import NotOurs, TakeForVerdict, defer_as_busy, take_turn, verdict
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.store import Store

log = logging.getLogger("harness")

#: The claim whose handler this thread has called last: a delivery that is begun again must not call it again.
_called = threading.local()


class ExternalAttempt:
    """One attempt at such a job. `work` may be repeated while PostgreSQL is away; the handler is called once."""

    def __init__(
        self,
        database: Database,
        store: Store,
        delivery: Delivery,
        external: External,
        limits: Limits,
        keep: Keep | None,
    ) -> None:
        self.database, self.store, self.delivery, self.limits, self.keep = database, store, delivery, limits, keep
        self.external, self.claim = external, Claim.of(delivery.claim, external)
        self.take_back = _take_back(self.claim.number)
        self.called = getattr(_called, "number", None) == self.claim.number
        self._row: InboxRow | None = None
        self._result: Any = None
        # How the handler, or the commit after it, ended. None if it returned and all can be committed.
        self._ended: BaseException | Failure | None = _outcome_lost("the run was cut off") if self.called else None

    def work(self, handler: Handler) -> Completed | Duplicate | Stale:
        """Claim, call the handler, commit `done`.

        Raises DatabaseUnavailable (to be repeated), Failed (a verdict follows, with `take_back` once the handler was
        called), or DBAPIError if the fence is held too long.
        """
        if not self.called:
            if (settled := self._claim()) is not None:
                return settled
            return self._call(handler)
        if self._ended is not None:
            raise Failed(self._ended)
        return self._complete_alone()

    # -- the first transaction: the claim --------------------------------------------------------------------------

    def _claim(self) -> Duplicate | Stale | None:
        """Claim the job, committed. If this delivery can't have it, what it is."""
        try:
            with self.database.begin("claim", self.delivery.key.job_id) as session:
                if not take_fence(session, self.store, self.delivery, FenceState.CLAIMED, self.limits):
                    return None if self._has_claimed(session) else settle(session, self.store, self.delivery)
                self._keep_message(session)
        except NotOurs:
            return settle_alone(self.database, self.store, self.delivery, self.limits)
        except DBAPIError as error:
            if is_lock_timeout(error):
                raise
            raise Failed(error) from error
        return None

    def _has_claimed(self, session: Session) -> bool:
        """Has this delivery claimed the job before, and the answer to its COMMIT was lost?"""
        fence = self.store.fence.look(session, self.delivery.key)
        if fence is None or fence.state is not FenceState.CLAIMED:
            return False
        self._row = self.store.inbox.lock(session, self.delivery.key, self.claim.number)
        return self._row is not None

    def _keep_message(self, session: Session) -> None:
        """Have the inbox keep the message until the claim's time is over."""
        delivery, inbox = self.delivery, self.store.inbox
        if delivery.ordered is not None:
            take_turn(session, self.store, delivery)
        row = None if delivery.generation is None else inbox.lock(session, delivery.key, delivery.generation)
        if row is None and delivery.generation is not None:
            raise NotOurs
        refuse_late(session, delivery, row, self.limits)
        # A row may be there all the same: of a producer's transaction, or of a delivery that found the fence busy.
        if row is None and not inbox.add(session, delivery.arrival, deliveries=1):
            if evict_other_content(session, self.store, delivery.arrival):
                inbox.add(session, delivery.arrival, deliveries=1)
            else:
                row = inbox.find(session, delivery.key)
        left = self.claim.limit + self.external.margin
        inbox.mark_claimed(session, delivery.key, self.claim.number, seconds_left=left)
        self._row = row

    # -- the handler -----------------------------------------------------------------------------------------------

    def _call(self, handler: Handler) -> Completed | Duplicate | Stale:
        # Later than the parent's kill, and sooner than anybody may take the claim for abandoned.
        seconds = self.claim.limit + self.external.margin / 2
        alarm = ending_itself(seconds) if self.claim.sent else nullcontext()
        with open_session(self.database) as (session, connection), alarm:
            return self._run(session, connection, handler)

    def _run(self, session: WorkSession, connection: Connection, handler: Handler) -> Completed | Duplicate | Stale:
        raw: Any = connection.connection.dbapi_connection
        raw.at_work, raw.ended = True, False
        self.called, _called.number = True, self.claim.number
        self._ended = _outcome_lost("the run was cut off")  # until it is known better
        returned = False
        try:
            self._result = handler(session, job_of(self.delivery, self._row))
            returned = True
            session.flush()
            if raw.ended or session.in_transaction():
                check_still_open(raw)
        except BaseException as error:
            self._ended = _commit_refused(error) if returned else self._raised(error, raw)
            raise Failed(self._ended) from error
        finally:
            raw.at_work = False
        return self._commit(session, raw)

    def _raised(self, error: BaseException, raw: Any) -> BaseException | Failure:
        """How the handler ended. Trouble with PostgreSQL says nothing of its call, which it may have made before."""
        if classify(error).kind is Kind.transient:
            if raw.is_lost:
                return _outcome_lost("its connection to PostgreSQL broke in the handler", error)
            if is_short_of_resources(raw, error):
                return _outcome_lost("PostgreSQL could not serve the handler's session", error)
        return swallowed_failure(error, raw) or error

    # -- the second transaction: done ------------------------------------------------------------------------------

    def _commit(self, session: WorkSession, raw: Any) -> Completed | Duplicate | Stale:
        wrote, job_id = session.in_transaction(), self.delivery.key.job_id
        failpoint("before done", job_id)
        try:
            self._complete(session)
            failpoint("done written", job_id)
            Session.commit(session)
        except NotOurs:
            Session.rollback(session)
            return self._too_late()
        except SystemExit:
            raise
        except BaseException as error:
            if wrote and isinstance(error, DBAPIError) and not raw.is_lost:
                self._ended = _commit_refused(error)
                raise Failed(self._ended) from error
            self._ended = _outcome_lost("what the handler wrote was lost with its connection", error) if wrote else None
            raise DatabaseUnavailable(f"the answer to COMMIT was lost: {error}") from error
        failpoint("done committed", job_id)
        return self._completed()

    def _complete_alone(self) -> Completed | Duplicate | Stale:
        """The handler wrote nothing, so any connection can commit `done`."""
        try:
            with self.database.begin("done", self.delivery.key.job_id) as session:
                self._complete(session)
        except NotOurs:
            return self._too_late()
        return self._completed()

    def _complete(self, session: Session) -> None:
        """Write `done`. Raises NotOurs if the claim was given up, or the job is done."""
        key, store = self.delivery.key, self.store
        if not store.fence.leave_claim(session, key, FenceState.DONE, self.limits.fence_wait_ms):
            raise NotOurs
        take_row = (
            store.inbox.lock if self.delivery.has_next_steps else store.inbox.claim
        )  # with next steps the row stays
        row = take_row(session, key, self.claim.number)
        if row is None:
            raise NotOurs
        if self.keep is not None:
            store.fence.keep_result(session, key, self.keep(self._result))
        if row.letter_id is not None:
            store.dead_letters.resolve(session, key, self.delivery.worker)

    def _completed(self) -> Completed:
        return Completed(self._result, self._row.attempts + 1 if self._row else 1)

    def _too_late(self) -> Duplicate | Stale:
        outcome = settle_alone(self.database, self.store, self.delivery, self.limits)
        self.note_if_late(outcome, "returned")
        return outcome

    # -- for the verdict on a handler that failed ------------------------------------------------------------------

    @staticmethod
    def failure_of(error: BaseException | Failure, job: JobSpec) -> Failure:
        """The failure behind `Failed`. A soft time limit that the handler did not catch leaves its effect unknown."""
        if isinstance(error, Failure):
            return error
        failure = job.classify(error)
        return _as_unknown(failure) if failure.kind is Kind.timed_out else failure

    def note_if_late(self, outcome: object, how: str) -> None:
        """If the claim was given up before the handler ended, log it as an error and note it in the dead letter.

        Nothing that the handler wrote is committed, but it may have acted outside.
        """
        if not isinstance(outcome, Stale):
            return
        key = self.delivery.key
        log.error(
            "job %s: its handler %s after its claim had been given up; what it wrote is rolled back, its effect "
            "outside may have taken place. Its dead letter says so.",
            key.job_id,
            how,
        )
        try:
            with self.database.begin("late_return", key.job_id) as session:
                self.store.fence.look(session, key, lock=True)
                self.store.dead_letters.note(session, key, "came_late", handler=how, worker=self.delivery.worker)
        except Exception as error:
            log.warning("the dead letter of job %s does not say so: %s", key.job_id, type(error).__name__)


@contextmanager
def ending_itself(seconds: float) -> Iterator[None]:
    """Have the kernel end this process after so many seconds: its parent may be dead and unable to.

    Does nothing if the project uses SIGALRM itself, since a process has only one.
    """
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


# -- a claim that nobody will complete ---------------------------------------------------------------------------------


def give_up_claim(
    database: Database,
    store: Store,
    delivery: Delivery,
    found: Abandoned,
    limits: Limits,
    payload: Any,
    failure: Failure | None = None,
    blocks: bool = False,
) -> Dead | Deferred | Duplicate | Stale:
    """Write the dead letter of an abandoned claim. `failure`: how the parent saw its child end, if it did.

    If somebody else was faster, the delivery is a duplicate or stale. Raises DatabaseUnavailable.
    """
    failpoint("before_give_up", delivery.key.job_id)
    unknown = _as_unknown(failure) if failure else _claim_expired()
    take = _take_back(found.generation)
    try:
        return verdict(database, store, delivery, unknown, Policy(), limits, payload=payload, blocks=blocks, take=take)
    except Abandoned:
        return Stale()  # claimed again meanwhile; the inbox row has the job
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        return defer_as_busy(database, store, delivery, limits)


def _take_back(claim: int) -> TakeForVerdict:
    """For a verdict on a claimed job: takes the fence from `claimed`, and the inbox row that has the claim's number."""

    def take(session: Session, store: Store, delivery: Delivery, limits: Limits) -> InboxRow:
        if not store.fence.leave_claim(session, delivery.key, FenceState.WAITING, limits.fence_wait_ms):
            raise NotOurs
        row = store.inbox.lock(session, delivery.key, claim)
        if row is None:
            raise NotOurs
        return row

    return take


# -- failures after which nobody can tell whether the job took effect --------------------------------------------------


def _as_unknown(failure: Failure) -> Failure:
    """A run that was cut off after the handler had been called."""
    text = f"{failure.message}; its handler had been called, so whether it took effect can't be told"
    return Failure(Kind.outcome_unknown, failure.error_type, text, failure.traceback, failure.fingerprint)


def _outcome_lost(what: str, error: BaseException | None = None) -> Failure:
    """The handler was called, and how it ended is not known here."""
    cause = classify(error) if error is not None else None
    detail = f" ({cause.error_type}: {cause.message})" if cause else ""
    return Failure(
        Kind.outcome_unknown,
        "OutcomeUnknown",
        f"{what}{detail}: whether the job took effect can't be told",
        cause.traceback if cause else "",
        "outcome-unknown:lost",
    )


def _commit_refused(error: BaseException) -> Failure:
    """The handler returned, but PostgreSQL did not commit what it wrote."""
    cause = classify(error)
    text = (
        f"the handler returned, so its effect has most likely taken place, but what it wrote could not be committed: "
        f"{cause.error_type}: {cause.message}"
    )
    return Failure(Kind.outcome_unknown, cause.error_type, text, cause.traceback, cause.fingerprint)


def _claim_expired() -> Failure:
    text = (
        "its claim has run out: whoever called its handler was killed, stopped or cut off from PostgreSQL before it "
        "could say what came of it, so whether it took effect can't be told"
    )
    return Failure(Kind.outcome_unknown, "ClaimExpired", text, fingerprint="outcome-unknown:expired")
