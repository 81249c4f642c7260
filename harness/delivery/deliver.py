"""The life of a delivery, from its arrival in a pool process to its one outcome, committed.

`deliver` runs a job. `_Pipeline._check_and_run` has the steps in order:

1. the poison check: how often was the job delivered without an outcome? (`poison`)
2. revoked, eta, arguments
3. the attempt: fence, handler, commit (`attempt`)
4. after a failure the verdict: a back-off or a dead letter (`verdict`)

`record_failure` is for a delivery that no handler can run, or whose process died.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import tenacity
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.digest import named_digest
from harness.core.errors import HarnessError, InvalidPayload, Unrecorded
from harness.core.failure import Failure, Kind, Reason, classify
from harness.core.outcome import Deferred, Duplicate, Outcome, Stale
from harness.core.policy import Policy
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable, is_lock_timeout
from harness.delivery.attempt import ConnectionLost, Handler, Keep, attempt
from harness.delivery.external import ExternalAttempt, give_up_claim
from harness.delivery.poison import count_delivery, killed_its_workers
from harness.delivery.protocol import (
    Abandoned,
    Conflicting,
    NotRelayed,
    as_known,
    record_conflict,
    rekey,
)
from harness.delivery.types import Delivery, External, Failed, Job, JobSpec, Limits
from harness.delivery.verdict import (
    OutOfTurn,
    TakeForVerdict,
    defer_after_loss,
    defer_as_busy,
    defer_out_of_turn,
    verdict,
    wait_for_eta,
    wait_while_paused,
    wake_next,
)
from harness.store.store import Store

log = logging.getLogger("harness")

#: Calls the user's function with validated arguments: `(args, kwargs, session, job) -> result`.
Call = Callable[[tuple[Any, ...], dict[str, Any], Session, Job], Any]
#: Is this exception the pool ending the process? Then it is no failure of the job and must pass.
Interrupts = Callable[[BaseException], bool]
#: For how many seconds to hold the message. Asked when PostgreSQL is away.
Patience = Callable[[], float]


def deliver(
    database: Database,
    store: Store,
    delivery: Delivery,
    spec: JobSpec,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    call: Call,
    limits: Limits,
    *,
    keep: Keep | None = None,
    interrupts: Interrupts = lambda error: False,
    patience: Patience | None = None,
) -> Outcome:
    """Bring one delivery to its one outcome, committed.

    Raises Unrecorded when PostgreSQL stayed away for `outage_hold` seconds, or for as long as `patience` says: nothing
    was decided and the message must not be acknowledged. Lets an exception for which `interrupts` is true pass.
    """
    pipeline = _Pipeline(database, store, delivery, spec, args, kwargs, call, limits, keep, interrupts, patience)
    outcome = hold_while_away(limits, pipeline.run, patience)
    if delivery.leaves_room:
        wake_next(database, store, delivery)
    return outcome


@dataclass(slots=True)
class _Pipeline:
    """A delivery on its way to its outcome. `delivery` is replaced as more is known of it."""

    database: Database
    store: Store
    delivery: Delivery
    spec: JobSpec
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    call: Call
    limits: Limits
    keep: Keep | None
    interrupts: Interrupts
    patience: Patience | None
    external_attempt: ExternalAttempt | None = None
    #: Seconds that the last attempt took.
    worked: float = 0.0

    def run(self) -> Outcome:
        """Repeated while PostgreSQL is away. If another delivery of the job works for too long, the inbox keeps it."""
        try:
            return self._decide()
        except DBAPIError as error:
            if not is_lock_timeout(error):
                raise
            return defer_as_busy(self.database, self.store, self.delivery, self.limits)

    def _decide(self) -> Outcome:
        """Begin again when the database shows that the delivery is not what its message says."""
        try:
            return self._check_and_run()
        except NotRelayed:
            self.delivery = self.delivery.as_from_producer(self.spec.consumer)
        except Conflicting as found:
            same = as_known(self.delivery, found, self.spec.signature, self.args, self.kwargs)
            if same is None:
                found.named = named_digest(self.spec.signature, self.args, self.kwargs)
                return record_conflict(self.database, self.store, self.delivery, found, self.limits, self._payload)
            self.delivery = same
        except OutOfTurn as found:
            return defer_out_of_turn(self.database, self.store, self.delivery, self.limits, found.taken)
        except Abandoned as found:
            return give_up_claim(
                self.database, self.store, self.delivery, found, self.limits, self._payload, blocks=self._blocks
            )
        return self._decide()

    def _check_and_run(self) -> Outcome:
        if self.delivery.key.consumer != self.spec.consumer:
            return rekey(self.database, self.store, self.delivery, self.spec.consumer, self.limits)
        if self.delivery.suspicious and (outcome := self._check_poison()):
            return outcome
        if self.delivery.revoked is not None and not self._is_replay():
            return self._verdict(Failure(Kind.revoked, "Revoked", self.delivery.revoked))
        if self.delivery.paused:
            return wait_while_paused(self.database, self.store, self.delivery, self.limits)
        if self.delivery.eta is not None:
            waits = wait_for_eta(self.database, self.store, self.delivery, self.delivery.eta, self.limits)
            if waits is not None:
                return waits
        try:
            args, kwargs = self.spec.signature.validate(self.args, self.kwargs)
        except InvalidPayload as error:
            return self._verdict(classify(error))

        def handler(session: Session, job: Job) -> Any:
            return self.call(args, kwargs, session, job)

        if self.spec.external is not None:
            return self._attempt_external(handler, self.spec.external)
        return self._attempt(handler)

    def _check_poison(self) -> Outcome | None:
        """Count the delivery before it runs: a job that kills its worker each time is dead after `max_deliveries`."""
        lost = self.delivery.lost
        counted = count_delivery(self.database, self.store, self.delivery, self.limits)
        if isinstance(counted, (Duplicate, Stale)):
            return counted
        self.delivery, deliveries = counted
        if deliveries > self.limits.max_deliveries:
            self._count_again(lost)
            return self._verdict(killed_its_workers(deliveries), final=Reason.crashed)
        if lost is not None and self.worked > (self.patience() if self.patience else self.limits.outage_hold):
            # A time limit would cut off the next run, and be taken for the cause.
            self._count_again(lost)
            return defer_after_loss(self.database, self.store, self.delivery, lost)
        return None

    def _count_again(self, lost: Failure | None) -> None:
        """If what follows can't be committed, the delivery is checked once more and does not run."""
        self.delivery = replace(self.delivery, redelivered=True, lost=lost)

    def _is_replay(self) -> bool:
        """An operator's replay is newer than the revoke, whose id the workers remember for hours."""
        with self.database.begin("is_replay", self.delivery.key.job_id) as session:
            row = self.store.inbox.find(session, self.delivery.key)
        return self.delivery.relayed and row is not None and row.letter_id is not None

    def _attempt(self, handler: Handler) -> Outcome:
        started = time.monotonic()
        try:
            return attempt(self.database, self.store, self.delivery, handler, self.limits, self.keep)
        except ConnectionLost as error:
            if error.__cause__ is not None and self.interrupts(error.__cause__):
                raise error.__cause__ from None
            self.delivery, self.worked = self.delivery.as_redelivered(error.failure), time.monotonic() - started
            raise
        except Failed as failed:
            if isinstance(failed.error, Failure):
                return self._verdict(failed.error)
            if self.interrupts(failed.error):
                raise failed.error from None
            return self._verdict(self.spec.classify(failed.error))

    def _attempt_external(self, handler: Handler, external: External) -> Outcome:
        if self.external_attempt is None:
            self.external_attempt = ExternalAttempt(
                self.database, self.store, self.delivery, external, self.limits, self.keep
            )
        run = self.external_attempt
        try:
            return run.work(handler)
        except Failed as failed:
            if isinstance(failed.error, BaseException) and self.interrupts(failed.error):
                raise failed.error from None
            failure = run.failure_of(failed.error, self.spec)
            if not run.called:
                return self._verdict(failure)
            outcome = self._verdict(failure, take=run.take_back)
            run.note_if_late(outcome, f"ended with {failure.error_type}")
            return outcome

    def _verdict(self, failure: Failure, final: Reason | None = None, take: TakeForVerdict | None = None) -> Outcome:
        return verdict(
            self.database,
            self.store,
            self.delivery,
            failure,
            self.spec.policy_for(self.delivery.arrival.message.queue),
            self.limits,
            final=final,
            payload=self._payload,
            blocks=self._blocks,
            take=take,
        )

    @property
    def _blocks(self) -> bool:
        return self.spec.on_dead == "block"

    @property
    def _payload(self) -> dict[str, Any]:
        return {"args": list(self.args), "kwargs": dict(self.kwargs)}


def wait_if_early(database: Database, store: Store, delivery: Delivery, limits: Limits) -> Deferred | None:
    """Let a job that is paused, or whose `eta` is to come, wait in the inbox, before Celery says that it has started.

    None where `deliver` has to look: the time has come, or this delivery is no plain first one.
    """
    if delivery.suspicious or delivery.revoked is not None:
        return None
    waits: Outcome | None = None
    try:
        if delivery.paused:
            waits = wait_while_paused(database, store, delivery, limits)
        elif delivery.eta is not None:
            waits = wait_for_eta(database, store, delivery, delivery.eta, limits)
    except (HarnessError, DBAPIError):
        return None
    return waits if isinstance(waits, Deferred) else None


def record_failure(
    database: Database,
    store: Store,
    delivery: Delivery,
    failure: Failure,
    policy: Policy,
    limits: Limits,
    payload: Any = None,
    *,
    blocks: bool = False,
) -> Outcome:
    """Give the verdict on a delivery whose process died, or that no handler can run.

    `blocks`: if the job is dead, its ordering key waits for a person. Raises Unrecorded as `deliver` does.
    """
    current = delivery

    def decide() -> Outcome:
        nonlocal current
        try:
            try:
                if current.suspicious:
                    counted = count_delivery(database, store, current, limits)
                    if isinstance(counted, (Duplicate, Stale)):
                        return counted
                    current, _ = counted
                return verdict(database, store, current, failure, policy, limits, payload=payload, blocks=blocks)
            except NotRelayed:
                current = current.as_from_producer(current.key.consumer)
                return verdict(database, store, current, failure, policy, limits, payload=payload)
        except Abandoned as found:
            return give_up_claim(database, store, current, found, limits, payload, failure, blocks)
        except Conflicting as found:
            return record_conflict(database, store, current, found, limits, payload)

    def decide_or_defer() -> Outcome:
        nonlocal current
        current = delivery
        try:
            return decide()
        except DBAPIError as error:
            if not is_lock_timeout(error):
                raise
            return defer_as_busy(database, store, current, limits)

    outcome = hold_while_away(limits, decide_or_defer)
    if delivery.leaves_room:
        wake_next(database, store, delivery)
    return outcome


def hold_while_away(limits: Limits, step: Callable[[], Outcome], patience: Patience | None = None) -> Outcome:
    """Repeat `step` while PostgreSQL is away; no attempt of the job is spent. Raises Unrecorded after too long."""
    try:
        return step()
    except DatabaseUnavailable as error:
        away = error
    # The time counts from here: the handler may have worked for hours before its connection broke.
    seconds = patience() if patience else limits.outage_hold
    steps = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(DatabaseUnavailable),
        wait=tenacity.wait_random_exponential(multiplier=0.1, max=3),
        stop=tenacity.stop_after_delay(seconds),
        before_sleep=_log_away,
    )
    try:
        for again in steps:
            with again:
                if again.retry_state.attempt_number == 1:
                    raise away
                return step()
    except tenacity.RetryError as error:
        cause = error.last_attempt.exception()
        raise Unrecorded(
            f"PostgreSQL has been away for {seconds:g} s ({cause}); the message is not acknowledged."
        ) from cause
    raise AssertionError("unreachable: the last step returns or raises")


def _log_away(state: tenacity.RetryCallState) -> None:
    error = state.outcome.exception() if state.outcome is not None else None
    if state.attempt_number == 1 or isinstance(error, ConnectionLost):
        log.warning("database away, holding the message: %s", error)
