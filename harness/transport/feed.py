"""The rows that one channel holds: keep them leased, and settle them when they are acknowledged."""

import math
import random
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection
from enum import Enum, auto

from harness.core.message import Message
from harness.delivery.renewal import RENEWALS
from harness.relay.feeds import Feeds, Lease
from harness.relay.loop import SHORTEST_PAUSE
from harness.runtime import Runtime
from harness.transport.supply import Deliver, Supply
from harness.transport.timing import Plan, Timing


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
        self._service = settings.service
        self._token = secrets.randbits(63)
        self._sql = harness.store.get(Feeds)
        self._supplies: dict[str, Supply] = {}
        self._searched: frozenset[str] | None = None
        self._held: dict[Lease, Message] = {}
        self._to_settle: deque[tuple[Lease, Settlement, Message]] = deque()
        #: The leases whose rows are gone, and those for which that is unknown, because a commit was not confirmed.
        self._deleted: set[Lease] = set()
        self._in_doubt: set[Lease] = set()
        self._heartbeat_at = self._renew_at = self._others_at = 0.0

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
        """Whether there are rows to settle, or rows may be due."""
        return bool(self._to_settle) or self.timing.is_due(time.monotonic())

    def get_held(self) -> list[Lease]:
        return [*self._held.copy()]

    def let_go(self, lease: Lease, settlement: Settlement) -> None:
        """Make room for another row, and leave it to `settle` to write the change."""
        if (message := self._held.get(lease)) is None:
            return
        if settlement is not Settlement.acknowledged or (lease.is_message and lease not in self._deleted):
            self._to_settle.append((lease, settlement, message))
        else:
            self._deleted.discard(lease)
        self._held.pop(lease, None)  # last, so that `keep_alive` finds it in one place or the other

    def delete_now(self, leases: Collection[Lease]) -> set[Lease]:
        """Commit the early acknowledgement of messages. Return those that no other worker has taken."""
        with self.harness.database.begin("acknowledge", idle_timeout=self.harness.settings.run_lease) as session:
            deleted = self._sql.delete(session, self._token, leases) | self._in_doubt.intersection(leases)
            self._in_doubt |= deleted
        self._in_doubt -= deleted
        self._deleted |= deleted
        return deleted

    # For the pump's thread

    def settle(self) -> None:
        """Delete the acknowledged messages, and return the others to their queues."""
        if not (pending := [*self._to_settle.copy()]):
            return
        leases: dict[Settlement, list[Lease]] = {settlement: [] for settlement in Settlement}
        for lease, settlement, _ in pending:
            leases[settlement].append(lease)
        with self.harness.database.begin("settle") as session:
            self._sql.delete(session, self._token, leases[Settlement.acknowledged])
            in_doubt = self._in_doubt.intersection(leases[Settlement.returned])
            self._sql.delete(session, self._token, in_doubt)
            self._sql.release(session, self._token, leases[Settlement.requeued], was_delivered=True)
            self._sql.release(session, self._token, leases[Settlement.returned], was_delivered=False)
        for lease, settlement, message in pending:
            is_gone = lease in self._deleted or lease in in_doubt
            if is_gone and settlement is not Settlement.acknowledged:
                self._restore(message)
            self._deleted.discard(lease)
            self._in_doubt.discard(lease)
            self._to_settle.popleft()

    def keep_alive(self) -> float:
        """Send a heartbeat and renew the leases if it is time, and return the time at which it is again."""
        now = time.monotonic()
        settings = self.harness.settings
        queues = self.queues
        if now >= self._heartbeat_at or queues != self._searched:
            with self.harness.database.autocommit("feed_heartbeat") as sql:
                hashes, rotation = self._sql.send_heartbeat(sql, self._service, self._token, queues, self._supplies)
                # Not only after an error: a pooler can hide a failover, and another thread may reconnect first.
                self._sql.release_forgotten(sql, self._token, self._get_unsettled())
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

    def _get_unsettled(self) -> list[Lease]:
        return [*self.get_held(), *(lease for lease, _, _ in self._to_settle.copy())]

    def note_outage(self) -> None:
        """Compare the leases with the database as soon as it is back, because it may have lost commits."""
        self._heartbeat_at = self._renew_at = 0.0

    def lease(self, poll: float) -> float:
        """Lease rows if it is time, and return the time at which to call again: at the latest `poll` seconds on."""
        began = time.monotonic()
        if (plan := self._plan(began)).at > began:
            return plan.at
        count, next_in = self._lease(plan.rows)
        now = time.monotonic()
        wait = min(poll, max(next_in, SHORTEST_PAUSE))
        self.timing.finish(began, now, count=count, has_more=self.has_more, wait=wait)
        return self._plan(now).at

    def _plan(self, now: float) -> Plan:
        if not (room := self.room):
            return Plan(math.inf, 0)  # an acknowledgement wakes the pump
        if has_more := self.has_more:
            self.timing.expect(now)
        is_starved = has_more and 2 * room >= self.prefetch
        return self.timing.plan(now, room=room, idle=self.count_idle(), is_starved=is_starved)

    def _lease(self, rows: int) -> tuple[int, float]:
        """Lease up to `rows` rows. Return their number, and the seconds until more may be due."""
        now = time.monotonic()
        supplies = [*self._supplies.values()]
        if now >= self._others_at:  # most rows of other services are not for this worker
            self._others_at = now + self.harness.settings.relay_poll
        else:
            supplies = [each for each in supplies if each.service == self._service or each.has_more]
        with self.harness.database.autocommit("find_due") as sql:
            due, next_in = self._sql.find_due(sql, [supply.service for supply in supplies])
        random.shuffle(supplies)
        count = 0
        for supply in supplies:
            count += supply.lease(due, min(rows - count, self.room))
        return count, min([math.inf if next_in is None else next_in, *(each.pop_recheck() for each in supplies)])

    def _hold(self, lease: Lease, message: Message, is_redelivered: bool) -> None:
        self._held[lease] = message
        if message.queue in self.queues:
            self._deliver(lease, message, is_redelivered)
        else:  # the worker has begun to stop during this pass, and its event loop may have ended
            self.let_go(lease, Settlement.returned)

    def end(self) -> None:
        """Settle what is pending, and return the rest."""
        for lease in self.get_held():
            self.let_go(lease, Settlement.returned)
        self.settle()
        with self.harness.database.begin("end_feed") as session:
            self._sql.end(session, self._service, self._token)
