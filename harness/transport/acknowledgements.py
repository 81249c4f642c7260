"""Commit the early acknowledgements of one feed, and find out what became of one whose COMMIT had no reply.

A missing row proves nothing: after the lease, another worker may have run the task and deleted it.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage, build_delivery
from harness.db.dbapi.direct import DirectSql
from harness.db.native_threads import NativeLock
from harness.delivery.protocol import WAIT_MS, lock_fence
from harness.failures.failure import Failure, Kind, Reason
from harness.failures.failure_records import FailureRecord
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead, JobEvent
from harness.relay.feeds import Deletion, Fate, Feeds, Lease
from harness.relay.functions import NotCovered, TransportFunctions
from harness.runtime import Runtime
from harness.store.fence import FenceState, Key
from harness.store.inbox import outside_consumer
from harness.transport.run_copies import RunCopies
from harness.worker.tracked import RunCopy

_UNCONFIRMED = Failure(
    Kind.outcome_unknown,
    "AcknowledgementInDoubt",
    "The connection failed while the task's acknowledgement was being committed, and PostgreSQL could not tell "
    "afterwards whether it was. This worker did not start the task, but another one may have.",
    fingerprint="acknowledgement-in-doubt",
)


class _Doubt(NamedTuple):
    deletion: Deletion
    message: Message


class EarlyAcknowledgements:
    """The methods are for any thread, and raise DatabaseUnavailable.

    Attributes:
        deleted: The leases whose rows this feed is known to have deleted.
        in_doubt: Those for which that is not known yet.
        copies: The rows to store with the acknowledgements of tracked tasks that have not started.
    """

    def __init__(self, harness: Runtime, token: int) -> None:
        self.harness = harness
        self._token = token
        self._sql = harness.store.get(Feeds)
        self._lock = NativeLock()
        self.deleted: set[Lease] = set()
        self.in_doubt: dict[Lease, _Doubt] = {}
        self.copies: dict[Lease, RunCopy] = {}
        self._run_copies = RunCopies(harness, token)

    def commit(self, messages: Mapping[Lease, Message]) -> None:
        """Delete the rows that no other worker has taken. A lease that stays `in_doubt` needs another call."""
        with self._lock:
            self.resolve(messages)
            if not (leases := messages.keys() - self.deleted - self.in_doubt.keys()):
                return
            try:
                with self._deleting(leases) as deletions:
                    self.in_doubt |= {lease: _Doubt(each, messages[lease]) for lease, each in deletions.items()}
            except DBAPIError:
                if not any(copy.is_stored for copy in self._select_copies(leases).values()):
                    raise
                self._run_copies.note_failure()
                self.commit(messages)
                return
            self.deleted |= deletions.keys()
            for lease in deletions:
                del self.in_doubt[lease]

    @contextmanager
    def _deleting(self, leases: Collection[Lease]) -> Iterator[dict[Lease, Deletion]]:
        """Commit after the block. In one round trip, a lost reply would leave no transaction to ask about."""
        database = self.harness.database
        idle_timeout = self.harness.settings.run_lease
        try:
            with database.begin_directly("acknowledge") as sql:
                deletions, finished = self._delete(sql, leases, idle_timeout)
                yield deletions
            for copy in finished:
                copy.is_deleted = True
        except NotCovered:
            with database.begin("acknowledge", idle_timeout=idle_timeout) as session:
                sql = DirectSql.of(session)
                if insert := self._prepare_copies(sql, leases):
                    sql.first_row(*insert)
                yield self._sql.delete(session, self._token, leases)

    def _delete(
        self, sql: DirectSql, leases: Collection[Lease], idle_timeout: float
    ) -> tuple[dict[Lease, Deletion], list[RunCopy]]:
        """Return the deletions, and the finished runs whose rows the same transaction deletes."""
        functions = self.harness.store.get(TransportFunctions)
        if (insert := self._prepare_copies(sql, leases)) is not None:
            finished = self._run_copies.take_finished()
            runs = insert[1] | {"finished": [*finished]}
            with suppress(NotCovered):
                deletions, deleted = functions.start(sql, self._token, leases, idle_timeout, runs)
                return deletions, [finished[run_id] for run_id in deleted]
        return functions.delete(sql, self._token, leases, idle_timeout, insert), []

    def _select_copies(self, leases: Collection[Lease]) -> dict[Lease, RunCopy]:
        return {lease: copy for lease in leases if (copy := self.copies.get(lease)) is not None}

    def _prepare_copies(self, sql: DirectSql, leases: Collection[Lease]) -> tuple[str, dict[str, Any]] | None:
        """Return the SQL that stores the copies of tracked tasks, if it can, and note in each copy whether it does."""
        copies = self._select_copies(leases)
        is_stored = bool(copies) and self._run_copies.is_available(sql)
        for copy in copies.values():
            copy.is_stored = is_stored
            copy.delete_soon = self._run_copies.note_finished
        return self._run_copies.build_insert(copies) if is_stored else None

    def discard_copy(self, lease: Lease) -> None:
        """Delete the copy of a task that has not started, so that it does not become a dead letter."""
        if (copy := self.copies.get(lease)) is not None and copy.is_stored:
            self._run_copies.delete(copy)
        self.copies.pop(lease, None)

    def resolve(self, leases: Collection[Lease], *, is_last: bool = False) -> None:
        """Ask about those of `leases` that are in doubt. With `is_last`, do not wait for an open transaction."""
        for lease in [each for each in leases if each in self.in_doubt]:
            with self._lock:
                if (doubt := self.in_doubt.get(lease)) is not None:
                    self._resolve(lease, doubt, is_last=is_last)

    def _resolve(self, lease: Lease, doubt: _Doubt, *, is_last: bool) -> None:
        event = None
        with self.harness.database.begin("resolve_acknowledgement") as session:
            fate = self._sql.find_fate(session, self._token, lease, doubt.deletion)
            if fate is Fate.unknown or (fate is Fate.open and is_last):
                event = self._record(session, doubt.message)
            elif fate is Fate.open:
                return
        if fate is Fate.committed:
            self.deleted.add(lease)
        del self.in_doubt[lease]
        if event is not None:
            self.harness.report(event)

    def _record(self, session: Session, message: Message) -> JobEvent:
        store = self.harness.store
        service = self.harness.settings.service
        arrival = build_delivery(BrokerMessage(message, redelivered=False), service, None).arrival
        arrival = replace(arrival, consumer=outside_consumer(service, arrival.task))
        key = Key(arrival.job_id, arrival.consumer)
        store.fence.set_lock_timeout(session, WAIT_MS)
        lock_fence(session, store, key, WAIT_MS)
        store.fence.set_state(session, key, FenceState.DEAD)
        failure: FailureRecord = {
            **_UNCONFIRMED.to_dict(),
            "at": datetime.now(UTC).isoformat(),
            "attempt": 1,
            "worker": "",
        }
        letter_id = store.dead_letters.record(session, arrival, Reason.outcome_unknown, [failure])
        return build_event(arrival, Dead(Reason.outcome_unknown, 1, _UNCONFIRMED, letter_id))
