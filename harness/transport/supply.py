"""Lease one service's due jobs and messages for a feed, with the relay's `InboxDispatcher`."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from harness.arguments.message import Message
from harness.brokers.messages import mark_released
from harness.brokers.properties import ROUTE, select_resent
from harness.brokers.publisher import build_headers, find_missing_names
from harness.core.failpoints import failpoint
from harness.relay.catalog import Catalog
from harness.relay.dispatcher import InboxDispatcher, LeaseTerms, Outlet, PublishResult
from harness.relay.feeds import Feeds, Lease
from harness.relay.functions import MESSAGE_COLUMNS, NotCovered, TransportFunctions, search_lanes
from harness.relay.lane_search import SearchState
from harness.relay.lanes import DueLanes
from harness.relay.loop import SHORTEST_PAUSE
from harness.relay.outbox import Outbox
from harness.runtime import Runtime
from harness.schema.relay_error import RELEASED
from harness.schema.tables import outbox_service
from harness.store.inbox import InboxRow, load_message
from harness.worker.sidecars.relay import build_lease_terms, build_outlet, build_prefilter

#: Takes a leased row's message, with whether it has been delivered before.
Deliver = Callable[[Lease, Message, bool], None]


class Supply:
    """The rows of one service in the queues with these `hashes`. Its methods raise DatabaseUnavailable.

    Attributes:
        has_more: Whether the last pass may have left due rows.
    """

    def __init__(self, harness: Runtime, service: str, hashes: frozenset[int], token: int, deliver: Deliver) -> None:
        self.harness = harness
        self.service = service
        self._token = token
        self._deliver = deliver
        self.has_more = True
        catalog = Catalog(harness.settings.schema_name, harness.settings.service)
        self._broker = build_outlet(harness, catalog)
        terms = build_lease_terms(harness, catalog)
        is_own = service == harness.settings.service
        if not is_own:  # another service's jobs are merged and limited when they are delivered
            self._broker = Outlet(self._broker.publish)
            terms = LeaseTerms(lease=terms.lease, highest_first=terms.highest_first)
        self._dispatcher = InboxDispatcher(
            harness.database,
            harness.store,
            service,
            replace(self._broker, publish=self._hand_over),
            harness.events,
            terms,
            prefilter=build_prefilter(harness) if is_own else None,
            token=token,
        )
        self._outbox = Outbox(harness.settings.schema_name, service, highest_first=harness.highest_first)
        self._messages_first = False
        self._handed_over = 0
        self.select(hashes)

    def select(self, hashes: frozenset[int]) -> None:
        """Change the queues."""
        if hashes != self._outbox.progress.lanes.queues:
            self._dispatcher.select_queues(hashes)
            self._outbox.progress = SearchState(DueLanes(hashes))
            self.has_more = True

    @property
    def progress(self) -> dict[str, SearchState]:
        """The state of the search for due lanes, in the service and in its outbox."""
        return {self.service: self._dispatcher.cursor.progress, outbox_service(self.service): self._outbox.progress}

    @property
    def needs_search(self) -> bool:
        """Whether jobs and messages compete by priority. An emptied lane would then put the wrong kind first."""
        jobs, messages = (state.lanes.priorities() for state in self.progress.values())
        return bool(jobs and messages) and len(jobs | messages) > 1

    def lease(self, room: int) -> int:
        """Lease up to `room` rows of the lanes that `search` has found, and return their number."""
        self.has_more = True  # until the pass has succeeded
        has_more = False
        count = 0
        try:
            for progress, lease in self._choose_order():
                if not progress.lanes.consumers():
                    has_more |= progress.finish_batch(0)
                    continue
                leased, more = lease(room - count) if count < room else (0, True)
                count += leased
                has_more |= more
        except Exception:
            self._dispatcher.cursor.progress.rewind()
            self._outbox.progress.rewind()
            raise
        self.has_more = has_more
        return count

    def check_order(self) -> None:
        """Wake a job whose predecessor ended just as a pass sent it back to wait."""
        if self._dispatcher.has_keys_to_check:
            self._dispatcher.repair_order()

    def pop_recheck(self) -> float:
        """Return the seconds after which to look at a row again that an open transaction has held up."""
        held, self._dispatcher.cursor.held = self._dispatcher.cursor.held, None
        return math.inf if held is None else max(held, SHORTEST_PAUSE)

    def _choose_order(self) -> list[tuple[SearchState, Callable[[int], tuple[int, bool]]]]:
        """Return the ways to lease jobs and messages: the more urgent kind first, and otherwise each in turn."""
        kinds = [(self._dispatcher.cursor.progress, self._lease_jobs), (self._outbox.progress, self._lease_messages)]
        self._messages_first = not self._messages_first
        if self._messages_first:
            kinds.reverse()
        return sorted(kinds, key=lambda kind: -kind[0].lanes.get_urgency(highest_first=self.harness.highest_first))

    def _lease_jobs(self, room: int) -> tuple[int, bool]:
        self._handed_over = 0
        rows = self._dispatcher.send_batch(room)
        cursor = self._dispatcher.cursor
        return self._handed_over, max(len(rows), cursor.looked) >= room or cursor.more

    def _hand_over(self, rows: Sequence[InboxRow]) -> PublishResult:
        """Deliver leased rows to the feed. A plain task's replay is published, which moves it to the outbox."""
        outside = [row for row in rows if self._broker.outside(row)]
        sent = self._broker.publish(outside) if outside else PublishResult()
        for row in rows:
            if not outside or row not in outside:
                failpoint("relay_leased", row.job_id)
                properties = select_resent(row.message.properties)
                headers = build_headers(row) | find_missing_names(row, self.harness.accepts)
                message = replace(row.message, headers=headers, properties=properties)
                self._deliver(Lease(row.id, row.job_id, row.generation, False), message, row.dispatches > 1)
                sent.confirmed.add(row.id)
                self._handed_over += 1
        return sent

    def _lease_messages(self, room: int) -> tuple[int, bool]:
        seconds = self.harness.settings.lease_longest
        terms = {"service": outbox_service(self.service), "token": self._token, "lease": seconds, "longest": seconds}

        def read(values: Mapping[str, Any]) -> Sequence[Any]:
            with self.harness.database.autocommit("lease_messages") as sql:
                return self.harness.store.get(TransportFunctions).lease(sql, MESSAGE_COLUMNS, {**values, **terms})

        try:
            rows = self._outbox.take(read, room)
        except NotCovered:
            with self.harness.database.begin("lease_messages") as session:
                if rows := self._outbox.lock_due(session, room):
                    row_ids = [row.id for row in rows]
                    self.harness.store.get(Feeds).lease_messages(session, self._token, row_ids, seconds)
        for row in rows:
            lease = Lease(row.id, row.job_id, row.generation, True)
            message = load_message(row)
            headers = mark_released(message.headers) if row.relay_error == RELEASED else message.headers
            properties = {
                name: value for name, value in message.properties.items() if name != ROUTE and value is not None
            }
            self._deliver(lease, replace(message, headers=headers, properties=properties), row.dispatches > 0)
        return len(rows), len(rows) >= room or self._outbox.has_more


def search(harness: Runtime, supplies: Sequence[Supply], horizon: float) -> float:
    """Find the supplies' due lanes. Return the seconds after which more are due, or else at least `horizon`."""
    progress = {service: state for supply in supplies for service, state in supply.progress.items()}
    return search_lanes(harness.database, harness.store, progress, horizon)
