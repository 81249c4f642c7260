"""Run several first deliveries of one task in one transaction (`together=` and `Batch`).

Only success is decided here. The executor records a failure, and runs every other delivery on its own.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.errors import TransactionRefused
from harness.core.failpoints import failpoint
from harness.core.text import type_name
from harness.db.charsets.encoding import escaping
from harness.db.dbapi.direct import first_row
from harness.db.errors import DatabaseUnavailable, ErrorKind
from harness.delivery.admission import NextStep, Stored, admit, removes_row
from harness.delivery.after_commit.callback_claims import CallbackClaim
from harness.delivery.after_commit.callback_failures import record_failure_after_commit
from harness.delivery.attempt import explain_error
from harness.delivery.context import Context, Failed, Handler
from harness.delivery.hashed_ids import inherit_hashed_fences
from harness.delivery.job import Job, build_job
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.outcomes.outcome import Times
from harness.store.store import Store
from harness.transaction.error_kinds import classify_error
from harness.transaction.handler import call_shared_handler
from harness.transaction.types import Committed, TransactionOptions

log = logging.getLogger("harness")

#: Milliseconds that a shared transaction waits for any lock, since all of its jobs wait with it.
MAX_LOCK_WAIT_MS = 50


class Sharing(Enum):
    """Whether a task's jobs were able to share a transaction."""

    WORKED = auto()
    CONTENDED = auto()
    IMPOSSIBLE = auto()


class Member(NamedTuple):
    """One job of a bundle: a first delivery, and its handler with the validated arguments already bound.

    `keep` returns the serialised result after the handler has run, if a duplicate may need it.
    """

    delivery: Delivery
    handler: Handler
    keep: Callable[[], bytes | None] | None = None


def can_share(delivery: Delivery, spec: JobSpec, timeouts: Timeouts) -> bool:
    """Return whether a delivery needs nothing from the executor except its fence and inbox row."""
    return (
        admit(delivery.get_facts(spec)).step is NextStep.RUN
        and not (spec.lock or delivery.expires or delivery.capped or delivery.arrival.ordering_key)
        and (delivery.sent_at is None or time.time() - delivery.sent_at.timestamp() < timeouts.too_old / 2)
    )


@dataclass(frozen=True, slots=True)
class BundleCallbacks:
    """The worker's part in a shared transaction. Integers are positions in the bundle.

    Attributes:
        running: Called before the handler of a single member, and with None before the commit.
        interrupts: Returns whether an exception is the pool ending the process.
        stop: Called between handlers. True commits the jobs that have run and leaves the rest untouched.
        batch: Returns one handler for all the given members.
    """

    running: Callable[[int | None], None] = lambda position: None
    interrupts: Callable[[BaseException], bool] = lambda error: False
    stop: Callable[[], bool] = lambda: False
    batch: Callable[[Sequence[int]], Handler] | None = None


@dataclass(slots=True)
class BundleResult:
    """The committed and the failed members by position, and whether the task should go on sharing."""

    done: dict[int, Times] = field(default_factory=dict)
    failed: dict[int, Failed] = field(default_factory=dict)
    sharing: Sharing = Sharing.WORKED


class SharedAttempt:
    """Admits, executes and confirms the members that have the tenant of `context.delivery`."""

    def __init__(self, context: Context, members: Mapping[int, Member], callbacks: BundleCallbacks) -> None:
        assert context.spec is not None
        self.context = context
        self.members = members
        self.callbacks = callbacks
        options = TransactionOptions(context.spec.task, context.spec.defer_commits, shared=True)
        options.on_callback_error = self._record_callback_failure
        options.claim_callbacks = lambda job, sql: CallbackClaim(self._build_context(job), sql).release
        self.transaction = context.spec.transaction(context.database, options)
        self.result = BundleResult()
        self._fenced: dict[int, Delivery] = {}

    def run(self, time_limit: float | None = None) -> BundleResult:
        """Run the transaction. Members that are neither done nor failed afterwards have left nothing behind."""
        try:
            inherit_hashed_fences(self.context, [member.delivery for member in self.members.values()])
            self.transaction.run(lambda: self._transact(time_limit))
        except DBAPIError as error:
            self.result.sharing = Sharing.CONTENDED if self._is_contended(error) else Sharing.WORKED
        except DatabaseUnavailable, TransactionRefused:
            pass
        return self.result

    def _transact(self, time_limit: float | None) -> None:
        began = time.perf_counter()
        admitted = self._admit(time_limit)
        fenced = time.perf_counter()
        durations = self._execute(admitted) if admitted else {}
        executed = time.perf_counter()
        if durations and self._confirm(list(durations)):
            fence = (fenced - began) / len(durations)
            commit = (time.perf_counter() - executed) / len(durations)
            self.result.done = {position: Times(fence, seconds, commit) for position, seconds in durations.items()}

    def _admit(self, time_limit: float | None) -> list[int]:
        context = self.context
        session = self.transaction.session
        first: dict[str, int] = {}  # of two messages with one ID, the first wins
        for position, member in self.members.items():
            first.setdefault(member.delivery.arrival.job_id, position)
        arrivals = [self.members[position].delivery.arrival for position in first.values()]
        digests = {a.job_id: a.digest for a in arrivals if a.tenant == context.delivery.arrival.tenant}
        self._reach("before work", [first[job_id] for job_id in digests])
        sql = self.transaction.begin()
        self.transaction.guard.tripwire.schedule(context.store.tripwire.find(sql))
        timeouts = context.timeouts.for_transaction(sql, time_limit)._replace(lock_ms=MAX_LOCK_WAIT_MS)
        consumer = context.delivery.key.consumer
        if sql.is_ambiguous(consumer + "".join(digests)):  # each then runs alone, where such a job is rejected
            return []
        asked = {job_id: context.build_sender_check(sql, self.members[first[job_id]].delivery) for job_id in digests}
        checks = {job_id: check for job_id, check in asked.items() if check}
        taken = context.store.fence.take_all(session, consumer, digests, timeouts, context.timeouts.remember, checks)
        self._fenced = {n: self.members[n].delivery for job_id, n in first.items() if job_id in taken}
        relayed = [delivery.arrival.job_id for delivery in self._fenced.values() if delivery.relayed]
        rows = lock_new_rows(session, context.store, consumer, relayed) if relayed else {}
        return [
            position
            for position, delivery in self._fenced.items()
            if admit(delivery.get_facts(), Stored(None, rows.get(delivery.arrival.job_id))).step is NextStep.RUN
        ]

    def _execute(self, admitted: list[int]) -> dict[int, float]:
        """Call the handlers, and return the seconds that each member took. Empty after a failure."""
        callbacks = self.callbacks
        guard = self.transaction.guard
        durations: dict[int, float] = {}
        for positions in [admitted] if callbacks.batch else [[position] for position in admitted]:
            if guard.seen.set_local or guard.seen.session_changed:  # the next job would inherit it
                self.result.sharing = Sharing.IMPOSSIBLE
                break
            if durations and callbacks.stop():
                break
            member = self.members[positions[0]]
            started = time.perf_counter()
            if len(positions) == 1:
                callbacks.running(positions[0])
            self._reach("after_fence", positions)
            try:
                handler = callbacks.batch(positions) if callbacks.batch else member.handler
                call_shared_handler(self.transaction, handler, build_job(member.delivery, None))
            except BaseException as error:
                if callbacks.interrupts(error):
                    raise
                self._attribute(error, positions)
                return {}
            durations |= dict.fromkeys(positions, (time.perf_counter() - started) / len(positions))
        return durations

    def _attribute(self, error: BaseException, positions: list[int]) -> None:
        if self._is_contended(error):
            self.result.sharing = Sharing.CONTENDED
        elif len(positions) > 1:
            log.info("%d jobs in one call failed, each runs alone: %s", len(positions), type_name(error))
        elif isinstance(failed := explain_error(self.context, self.transaction, error), Failed):
            self.result.failed[positions[0]] = failed

    def _write_done(self, executed: list[int]) -> None:
        session = self.transaction.session
        store = self.context.store
        consumer = self.context.delivery.key.consumer
        if skipped := self._fenced.keys() - executed:
            with escaping(session):
                store.fence.forget(session, *(self._fenced[position].key for position in skipped))
        members = {self._fenced[position].arrival.job_id: self.members[position] for position in executed}
        encoded = {job_id: member.keep() for job_id, member in members.items() if member.keep}
        if results := {job_id: result for job_id, result in encoded.items() if result is not None}:
            keep_results(session, store, consumer, results)
        relayed = (member.delivery for member in members.values() if member.delivery.relayed)
        if finished := [delivery.arrival.job_id for delivery in relayed if removes_row(delivery.get_facts())]:
            delete_rows(session, store, consumer, finished)

    def _confirm(self, executed: list[int]) -> bool:
        self.callbacks.running(None)
        self._write_done(executed)
        self._reach("work written", executed)
        if not isinstance(self.transaction.commit(), Committed):
            self.result.sharing = Sharing.CONTENDED
            return False
        self._reach("work committed", executed)
        return True

    def _record_callback_failure(self, job: Job, error: Exception) -> None:
        record_failure_after_commit(self._build_context(job), error, job.attempt, in_callback=True)

    def _build_context(self, job: Job) -> Context:
        delivery = next(each for each in self._fenced.values() if each.arrival.job_id == job.id)
        return replace(self.context, delivery=delivery, payload=None)

    def _is_contended(self, error: BaseException) -> bool:
        return classify_error(self.transaction, error) in (ErrorKind.LOCK_TIMEOUT, ErrorKind.RETRYABLE)

    def _reach(self, point: str, positions: list[int]) -> None:
        for position in positions:
            failpoint(point, self.members[position].delivery.arrival.job_id)


# -- SQL that handles all jobs in one statement. The caller holds their fences -----------------------------------------


def lock_new_rows(session: Session, store: Store, consumer: str, job_ids: Sequence[str]) -> dict[str, int]:
    """Lock the inbox rows of those jobs that are on their first delivery, and return their generations by job ID."""
    sql = (
        f"WITH locked AS (SELECT job_id, generation FROM {store.inbox.table.fullname} WHERE consumer = %(consumer)s "
        "AND job_id = ANY(%(ids)s::text[]) AND attempts = 0 AND deliveries = 1 AND letter_id IS NULL FOR UPDATE) "
        "SELECT array_agg(job_id), array_agg(generation) FROM locked"
    )
    ids, generations = first_row(session.connection(), sql, {"consumer": consumer, "ids": [*job_ids]})
    return dict(zip(ids or (), generations or (), strict=True))


def delete_rows(session: Session, store: Store, consumer: str, job_ids: Sequence[str]) -> None:
    """Delete inbox rows that `lock_new_rows` has locked."""
    sql = (
        f"DELETE FROM {store.inbox.table.fullname} WHERE consumer = %(consumer)s AND job_id = ANY(%(ids)s::text[]) "
        "RETURNING 1"
    )
    first_row(session.connection(), sql, {"consumer": consumer, "ids": [*job_ids]})


def keep_results(session: Session, store: Store, consumer: str, results: Mapping[str, bytes]) -> None:
    """Store results with their fences, by job ID."""
    sql = (
        f"UPDATE {store.fence.table.fullname} "
        "SET result = (%(results)s::bytea[])[array_position(%(ids)s::text[], job_id::text)] "
        "WHERE consumer = %(consumer)s AND job_id = ANY(%(ids)s::text[]) RETURNING 1"
    )
    first_row(session.connection(), sql, {"consumer": consumer, "ids": [*results], "results": [*results.values()]})
