"""The rows that one channel holds: keep them leased, and settle them when they are acknowledged."""

import logging
import math
import random
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum, auto

from harness.arguments.message import Message
from harness.delivery.renewal import RENEWALS
from harness.relay.feeds import Feeds, Lease
from harness.relay.functions import NotCovered, TransportFunctions
from harness.relay.loop import SHORTEST_PAUSE
from harness.runtime import Runtime
from harness.store.monitoring.cooldowns import Cooldown
from harness.transport.acknowledgements import EarlyAcknowledgements
from harness.transport.supply import Deliver, Supply, search
from harness.transport.timing import BACKLOG_REST, COLLECT, WINDOW, Plan, Timing
from harness.worker.tracked import RunCopy

log = logging.getLogger("harness")


class Settlement(Enum):
    """The ways in which a consumer can settle a row."""

    acknowledged = auto()
    requeued = auto()
    #: Its task has not started, so the delivery does not count.
    returned = auto()


class Feed:
    """The rows of one channel. The pump's thread calls the methods that query, which raise DatabaseUnavailable.

    Args:
        restore: Stores a message again that was acknowledged early, but whose task will not run after all.

    Attributes:
        queues: The queues that the channel consumes.
        prefetch: The most rows that it may hold, or 0 for any number.
        count_idle: Returns the number of tasks that its worker could start at once.
        may_prefetch: Whether it may lease more rows than that.
        leased: The number of rows that it has passed on, of which the consumer has seen `received`.
    """

    def __init__(self, harness: Runtime, deliver: Deliver, restore: Callable[[Message], None]) -> None:
        self.harness = harness
        self._deliver = deliver
        self._restore = restore
        settings = harness.settings
        self.queues: frozenset[str] = frozenset()
        self.prefetch = 0
        self.timing = Timing()
        self.count_idle: Callable[[], int] = lambda: self.room
        self.may_prefetch = True
        self.leased = self.received = 0
        self._service = settings.service
        self._token = secrets.randbits(63)
        self._sql = harness.store.get(Feeds)
        self._supplies: dict[str, Supply] = {}
        self._searched: frozenset[str] | None = None
        self._held: dict[Lease, Message] = {}
        self._to_settle: deque[tuple[Lease, Settlement, Message]] = deque()
        self._early = EarlyAcknowledgements(harness, self._token)
        self._release_cooldown = Cooldown()
        self._seen_at = time.monotonic()
        self._heartbeat_at = self._renew_at = self._others_at = self._search_at = self._settle_at = 0.0

    # For any thread

    @property
    def room(self) -> int:
        """The number of rows that the next pass may lease."""
        batch = self.harness.settings.relay_batch if self.queues else 0
        return min(batch, max(0, self.prefetch - len(self._held))) if self.prefetch else batch

    @property
    def has_more(self) -> bool:
        """Whether the last pass may have left due rows."""
        return any(supply.has_more for supply in self._supplies.values())

    @property
    def has_work(self) -> bool:
        """Whether there are rows to settle or to lease, for which the pump may not have planned a pass."""
        now = time.monotonic()
        is_due = self._is_starved if self.has_more else self.timing.is_due(now)
        return is_due or (bool(self._to_settle) and now >= self._settle_at)

    @property
    def _is_starved(self) -> bool:
        return 2 * self.room >= self.prefetch or self.count_idle() > 0

    def note_received(self, count: int) -> None:
        self.received = count

    def get_held(self) -> list[Lease]:
        return [*self._held.copy()]

    def let_go(self, lease: Lease, settlement: Settlement) -> None:
        """Make room for another row, and leave it to `settle` to write the change."""
        if (message := self._held.get(lease)) is None:
            return
        if settlement is Settlement.acknowledged:
            self._early.copies.pop(lease, None)  # the task's request has taken it over
        if settlement is not Settlement.acknowledged or (lease.is_message and lease not in self._early.deleted):
            self._to_settle.append((lease, settlement, message))
        else:
            self._early.deleted.discard(lease)
        self._held.pop(lease, None)  # last, so that `keep_alive` finds it in one place or the other

    def attach_copy(self, lease: Lease, copy: RunCopy) -> None:
        """Have a message's early acknowledgement store a copy of it."""
        self._early.copies[lease] = copy

    def delete_now(self, leases: Collection[Lease]) -> dict[Lease, bool]:
        """Commit the early acknowledgement of messages, and return whether each task may run.

        A lease is left out while the transaction of an earlier attempt is open.
        """
        self._early.commit({lease: message for lease in leases if (message := self._held.get(lease)) is not None})
        return {lease: lease in self._early.deleted for lease in leases if lease not in self._early.in_doubt}

    # For the pump's thread

    def notify(self) -> None:
        """Note that a producer has added rows."""
        self._search_at = 0.0
        self.timing.notify(time.monotonic())

    def settle_soon(self) -> float:
        """Settle, unless that was done a moment ago. Return the time at which to call again."""
        if (now := time.monotonic()) < self._settle_at:
            return self._settle_at
        if not self._to_settle:
            return math.inf
        self._settle_at = now + COLLECT
        self.settle()
        return self._settle_at

    def settle(self, *, is_last: bool = False) -> None:
        """Delete the acknowledged messages, and return the others to their queues."""
        early = self._early
        pending = [*self._to_settle.copy()]
        early.resolve([lease for lease, _, _ in pending], is_last=is_last)
        if not (pending := [each for each in pending if each[0] not in early.in_doubt]):
            return
        leases: dict[Settlement, list[Lease]] = {settlement: [] for settlement in Settlement}
        for lease, settlement, _ in pending:
            leases[settlement].append(lease)
        self._write(leases)
        for lease, settlement, message in pending:
            if lease in early.deleted and settlement is not Settlement.acknowledged:
                self._restore(message)
            early.deleted.discard(lease)
            early.discard_copy(lease)
            self._to_settle.remove((lease, settlement, message))

    def _write(self, leases: dict[Settlement, list[Lease]]) -> None:
        if not (leases[Settlement.requeued] or leases[Settlement.returned]):
            with suppress(NotCovered), self.harness.database.autocommit("settle") as sql:
                self.harness.store.get(TransportFunctions).delete(sql, self._token, leases[Settlement.acknowledged])
                return
        with self.harness.database.begin("settle") as session:
            self._sql.delete(session, self._token, leases[Settlement.acknowledged])
            self._sql.release(session, self._token, leases[Settlement.requeued], was_delivered=True)
            self._sql.release(session, self._token, leases[Settlement.returned], was_delivered=False)

    def keep_alive(self) -> float:
        """Send a heartbeat and renew the leases if it is time, and return the time at which it is again."""
        now = time.monotonic()
        settings = self.harness.settings
        queues = self.queues
        if now >= self._heartbeat_at or queues != self._searched:
            with self.harness.database.autocommit("feed_heartbeat") as sql:
                hashes, rotation = self._sql.send_heartbeat(sql, self._service, self._token, queues, self._supplies)
                # Not only after an error: a pooler can hide a failover, and another thread may reconnect first.
                if self._release_cooldown.is_over:
                    self._release_cooldown.begin(self._sql.release_forgotten(sql, self._token, self._get_unsettled()))
            self._note_heartbeat()
            self.timing.join(rotation, time.monotonic())
            for service in hashes.keys() - self._supplies.keys():
                supply = Supply(self.harness, service, hashes[service], self._token, self._hold)
                self._supplies = self._supplies | {service: supply}
            for service, supply in self._supplies.items():
                supply.select(hashes.get(service, frozenset()))
            self._searched = queues
            self._heartbeat_at = now + settings.run_lease / RENEWALS
        if now >= self._renew_at:
            with self.harness.database.begin("renew_rows") as session:
                self._sql.renew(session, self._token, self._get_unsettled(), settings.lease)
            self._renew_at = now + settings.lease / RENEWALS
        for supply in self._supplies.values():
            supply.check_order()
        return min(self._heartbeat_at, self._renew_at)

    def _note_heartbeat(self) -> None:
        gap = time.monotonic() - self._seen_at
        self._seen_at += gap
        if gap > self.harness.settings.run_lease and (self._held or self._to_settle):
            log.warning(
                "This worker sent no heartbeat for %.0f s, which is longer than harness_run_lease, so other workers "
                "may run its jobs and acks_late tasks again. If PostgreSQL was reachable, a task has probably held "
                "the GIL in a C call. Run such tasks on the prefork pool, or raise harness_run_lease.",
                gap,
            )

    def _get_unsettled(self) -> list[Lease]:
        return [*self.get_held(), *(lease for lease, _, _ in self._to_settle.copy())]

    def note_outage(self) -> None:
        """Compare the leases with the database as soon as it is back, because it may have lost commits."""
        self._heartbeat_at = self._renew_at = 0.0
        self._release_cooldown.end()

    def lease(self, poll: float) -> float:
        """Lease rows if it is time, and return the time at which to call again: at the latest `poll` seconds on."""
        began = time.monotonic()
        if (plan := self._plan(began)).at > began:
            return plan.at
        count, next_in = self._lease(plan.rows, poll)
        now = time.monotonic()
        wait = min(poll, max(next_in, SHORTEST_PAUSE))
        self.timing.finish(began, now, count=count, has_more=self.has_more, wait=wait)
        return self._plan(now).at

    def _plan(self, now: float) -> Plan:
        if not (room := self.room):
            return Plan(math.inf, 0)  # an acknowledgement wakes the pump
        if has_more := self.has_more:
            self.timing.expect(now)
        is_starved = has_more and self._is_starved
        in_transit = 0 if self.may_prefetch else self.leased - self.received  # first, or a row could be missed by both
        idle = self.count_idle() - in_transit
        if not self.may_prefetch and (room := min(room, idle)) <= 0:
            return Plan(now + WINDOW, 0)  # nothing announces the end of a task that was acknowledged early
        return self.timing.plan(now, room=room, idle=idle, is_starved=is_starved)

    def _lease(self, rows: int, poll: float) -> tuple[int, float]:
        """Lease up to `rows` rows. Return their number, and the seconds until more may be due."""
        now = time.monotonic()
        supplies = [*self._supplies.values()]
        if now >= max(self._others_at, self._search_at):  # most rows of other services are not for this worker
            self._others_at = now + self.harness.settings.relay_poll
        else:
            supplies = [each for each in supplies if each.service == self._service or each.has_more]
        next_in = 0.0
        if now >= self._search_at or not self.has_more or any(each.needs_search for each in supplies):
            next_in = search(self.harness, supplies, poll)
            self._search_at = time.monotonic() + BACKLOG_REST
        random.shuffle(supplies)
        count = 0
        for supply in supplies:
            count += supply.lease(min(rows - count, self.room))
        return count, min([next_in, *(each.pop_recheck() for each in supplies)])

    def _hold(self, lease: Lease, message: Message, is_redelivered: bool) -> None:
        self._held[lease] = message
        if message.queue in self.queues:
            self.leased += 1
            self._deliver(lease, message, is_redelivered)
        else:  # the worker has begun to stop during this pass, and its event loop may have ended
            self.let_go(lease, Settlement.returned)

    def end(self) -> None:
        """Settle what is pending, and return the rest."""
        for lease in self.get_held():
            self.let_go(lease, Settlement.returned)
        self.settle(is_last=True)
        with self.harness.database.begin("end_feed") as session:
            self._sql.end(session, self._service, self._token)
