"""The part of the relay that publishes the outbox (see `harness.relay.outbox`)."""

import logging
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from amqp.exceptions import MessageNacked
from kombu import Producer
from sqlalchemy import Row

from harness.brokers.messages import BrokerMessage, build_delivery, mark_released
from harness.brokers.outbox import EVENT, is_application_message, publish_stored
from harness.brokers.publisher import connect, drop_connection, is_rejection
from harness.brokers.sending import CONFIRM_TIMEOUT, WRITE_TIMEOUT
from harness.canvas.publishing import AMBIGUOUS_ERRORS, PERMANENT_ERRORS
from harness.core.text import bounded
from harness.delivery.executor import Executor
from harness.failures.failure import Kind, classify
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead
from harness.relay.dispatcher import REFUSED_DELAY, UNROUTABLE_DELAY
from harness.relay.lane_search import SearchState
from harness.relay.outbox import Outbox
from harness.runtime import Runtime
from harness.schema.relay_error import RELEASED
from harness.store.inbox import load_message, outside_consumer

log = logging.getLogger("harness")

#: A message that the broker rejects this often becomes a dead letter, after about five minutes.
MAX_REJECTIONS = 20
#: Seconds after which a batch ends once each lane has had a turn, so that a slow broker does not keep it open.
BATCH_TIMEOUT = 1.0
#: Seconds between the statements of a slow batch, which keep its transaction from reaching the relay's idle timeout.
KEEP_ALIVE = 5.0
_REJECTIONS = (*PERMANENT_ERRORS, *AMBIGUOUS_ERRORS, MessageNacked)


class Forwarder:
    """Publish one service's outbox, or `only` one queue of it, at least once.

    Rows stay locked while they are published. If the relay dies, another one takes them over immediately.
    """

    def __init__(self, harness: Runtime, only: str | None = None, service: str | None = None) -> None:
        self.harness = harness
        settings = harness.settings
        service = service or settings.service
        self._outbox = Outbox(settings.schema_name, service, highest_first=harness.highest_first, only=only)
        self._connection: Any = None
        #: The queues that have accepted nothing since they last failed.
        self._failing: set[str] = set()
        socket_timeout = (harness.app.conf.broker_transport_options or {}).get("socket_timeout") or 0.0
        #: If PostgreSQL ended the batch's transaction during a slow publish, the earlier ones would be repeated.
        self._longest_publish = max(WRITE_TIMEOUT + CONFIRM_TIMEOUT, float(socket_timeout))

    @property
    def progress(self) -> SearchState:
        """The state of the search for the outbox's due lanes."""
        return self._outbox.progress

    def __call__(self) -> int:
        """Publish one batch and return its size, or a full batch's if more may be due.

        Raises DatabaseUnavailable or the broker's connection error.
        """
        try:
            size = self._publish_batch()
        except Exception:
            self._outbox.progress.rewind()
            raise
        return self.harness.settings.relay_batch if self._outbox.has_more else size

    def _publish_batch(self) -> int:
        if self.progress.has_nothing_due:
            self._outbox.skip_batch()
            return 0
        published: list[int] = []
        undeliverable: list[tuple[Row[Any], Exception]] = []
        outage: Exception | None = None
        #: The rows that the broker did not accept, by queue.
        failing: dict[str, list[int]] = defaultdict(list)
        with self.harness.database.begin("outbox", longest_call=self._longest_publish) as session:
            rows = self._outbox.lock_due(session, self.harness.settings.relay_batch)
            size = len(rows)
            began = active_at = time.monotonic()
            served = set[int]()
            for row in rows:
                if (row.share in served or row.queue in failing) and time.monotonic() - began > BATCH_TIMEOUT:
                    self._outbox.progress.rewind()
                    size = self.harness.settings.relay_batch
                    break
                served.add(row.share)
                if time.monotonic() - active_at > KEEP_ALIVE:
                    self._outbox.delete(session, published)
                    active_at = time.monotonic()
                try:
                    rejection = self._publish(row)
                except Exception as error:
                    outage = error
                    if self._connection is not None:
                        failing[row.queue].append(row.id)
                        self._outbox.progress.lanes.extend_suspensions(time.monotonic() - began)
                    self.close()
                    # Step over this row next time, in case it is what breaks the connection.
                    self._outbox.postpone(session, row.id, REFUSED_DELAY, _describe(error), rejected=False)
                    break
                if rejection is None:
                    published.append(row.id)
                else:
                    failing[row.queue].append(row.id)
                    self._outbox.postpone(session, row.id, UNROUTABLE_DELAY, _describe(rejection), rejected=True)
                    # A message that is not a task could not be replayed, so it stays.
                    if row.dispatches + 1 >= MAX_REJECTIONS and not is_application_message(row.task, load_message(row)):
                        undeliverable.append((row, rejection))
            self._outbox.delete(session, published)
        self._suspend_failing(rows, failing, set(published), is_cut_short=outage is not None)
        for row, rejection in undeliverable:
            if row.task != EVENT:
                self._dead_letter(row, rejection)
            with self.harness.database.begin("outbox") as session:
                self._outbox.delete(session, [row.id])
        if outage:
            raise outage
        return size

    def _suspend_failing(
        self, rows: Sequence[Row[Any]], failing: dict[str, list[int]], published: set[int], *, is_cut_short: bool
    ) -> None:
        """Pass over the queues that have accepted nothing in two batches running, so that others get their turn."""
        working = {row.queue for row in rows if row.id in published}
        sizes = Counter(row.queue for row in rows)
        for queue in failing.keys() & self._failing - working:
            if sizes[queue] > 1 or self._outbox.has_more or is_cut_short:
                self._outbox.progress.lanes.suspend(failing[queue], REFUSED_DELAY)
        self._failing = (self._failing | failing.keys()) - working

    def close(self) -> None:
        """Drop the broker connection. The next message opens a new one."""
        connection, self._connection = self._connection, None
        drop_connection(connection)

    def _publish(self, row: Row[Any]) -> Exception | None:
        """Publish a row. Return the error if this message is rejected, and raise it if the broker is unavailable."""
        if self._connection is None:
            self._connection = connect(self.harness.app)
        producer = Producer(self._connection.default_channel, auto_declare=False)
        message = load_message(row)
        if row.relay_error == RELEASED:
            message = replace(message, headers=mark_released(message.headers))
        try:
            publish_stored(self.harness.app, producer, message)
        except Exception as error:
            if not (isinstance(error, _REJECTIONS) or is_rejection(error)):
                raise
            self.close()
            log.warning("relay: the broker rejected a message for %r: %s", row.task, _describe(error))
            return error
        return None

    def _dead_letter(self, row: Row[Any], error: Exception) -> None:
        harness = self.harness
        service = self.harness.settings.service
        job = harness.jobs().get(row.task)
        received = BrokerMessage(load_message(row), False, "relay", head={"task": row.task})
        delivery = build_delivery(received, service, job.consumer if job else outside_consumer(service, row.task))
        with harness.database.begin("outbox") as session:
            # A plain task's ID need not be unique. A job keeps its ID, or a replay would bypass its fence.
            if job is None and harness.store.fence.get(session, delivery.key) is not None:
                delivery = replace(delivery, arrival=replace(delivery.arrival, job_id=row.job_id))
        failure = replace(classify(error), kind=Kind.permanent)
        outcome = Executor(harness.build_context(delivery), failure).run()
        if isinstance(outcome, Dead):
            harness.report(build_event(delivery.arrival, outcome))


def _describe(error: Exception) -> str:
    return bounded(f"{type(error).__name__}: {error}", 1000)
