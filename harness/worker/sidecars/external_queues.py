"""Publish to queues whose consumers do not use this database, and so can never delete an inbox row.

The queues in `harness_external_queues` get each message once. For any other, the relay would resend the job forever, so
it becomes a dead letter when its messages keep disappearing.
"""

import time
from collections.abc import Sequence
from dataclasses import replace

from harness.brokers.publisher import Publisher
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure import Failure, Kind
from harness.relay.dispatcher import PublishResult, Rejected
from harness.runtime import Runtime
from harness.store.inbox import InboxRow, outside_consumer
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE
from harness.worker.reporting.queues import measure_queues

#: The number of messages that may go unanswered. The broker may have lost the first.
MAX_UNANSWERED = 2
#: Seconds for which a finding about a queue is reused.
RECHECK_AFTER = 5.0


class Misrouted(Rejected):
    """A job cannot be sent to its queue without a change to the configuration."""

    def __init__(self, kind: Kind, row: InboxRow, message: str) -> None:
        super().__init__(message)
        self.failure = Failure(kind, "ExternalQueue", message, fingerprint=f"external:{row.message.queue}:{kind}")


class ExternalQueues:
    """Wrap the relay's publisher."""

    def __init__(self, harness: Runtime, publisher: Publisher) -> None:
        self.harness = harness
        self._publisher = publisher
        self.close = publisher.close
        self._names = frozenset(harness.settings.external_queues)
        #: For each queue: when to look again, its depth, and whether another application was consuming it.
        self._findings: dict[str, tuple[float, int, bool]] = {}

    def holds(self, row: InboxRow) -> bool:
        """Return whether a row is for a queue in `harness_external_queues`."""
        return row.message.queue in self._names

    def __call__(self, rows: Sequence[InboxRow]) -> PublishResult:
        refused = {row.id: error for row in rows if (error := self._check(row))}
        sent = self._publisher([self._address(row) for row in rows if row.id not in refused])
        sent.refused.update(refused)
        return sent

    def _address(self, row: InboxRow) -> InboxRow:
        """Keep a receiver whose service has the same name from looking for the row in its own database."""
        return replace(row, consumer=outside_consumer(row.service, row.task)) if self.holds(row) else row

    def _check(self, row: InboxRow) -> Misrouted | None:
        queue = row.message.queue
        if self.holds(row):
            if row.position is None:
                return None
            text = (
                f"Job {row.job_id} has an ordering key, which cannot be kept in the external queue {queue!r}. It was "
                "not sent. Enqueue it without ordering_key, or give both apps the same database and schema."
            )
            return Misrouted(Kind.broker, row, text)
        # A worker's report of its queues can be some seconds late.
        if row.dispatches <= MAX_UNANSWERED or time.time() - row.available_at.timestamp() < ALIVE:
            return None
        if not self._has_other_consumer(queue):
            return None
        text = (
            f"Job {row.job_id} was sent to the queue {queue!r} {row.dispatches - 1} times without an outcome, and may "
            "have run. That queue has a consumer, but no worker of this database and schema. If it belongs to another "
            "application, add it to harness_external_queues. Otherwise give its workers this database and schema."
        )
        return Misrouted(Kind.outcome_unknown, row, text)

    def _has_other_consumer(self, queue: str) -> bool:
        """Return whether messages leave a queue that no worker of any service has reported consuming."""
        recheck_at, earlier_depth, found = self._findings.get(queue, (0.0, 0, False))
        if time.monotonic() < recheck_at:
            return found
        try:
            with self.harness.database.begin("find_consumers") as session:
                is_ours = Activity(self.harness.settings.schema_name).may_consume(session, queue)
        except DatabaseUnavailable:
            return False  # raising would leave the whole batch leased and unpublished
        depth = 0
        found = False
        if not is_ours and (stats := measure_queues(self.harness, [queue], with_strays=False)[0]).depth is not None:
            depth = stats.depth
            found = bool(stats.consumers) or stats.depth < max(earlier_depth, 1)
        self._findings[queue] = time.monotonic() + RECHECK_AFTER, depth, found
        return found
