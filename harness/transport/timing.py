"""Decide when a feed leases, and how many rows.

Every idle worker hears each notification. If all of them queried, a job's cost would grow with the fleet, and the
fastest worker would prefetch rows while others were idle. Feeds with the same queues therefore rotate: each leases for
its idle processes during its own short window. Rows that are left after a whole rotation go to any feed with room.

The rotation only saves work. If feeds disagree about it, or one has died, a row waits for at most one rotation.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from harness.relay.feeds import Rotation
from harness.relay.loop import LONGEST_REST, REST_FACTOR
from harness.transaction.notify import NOTIFY_INTERVAL

#: The seconds that a window lasts, and the most windows in a rotation. In a larger fleet, feeds share them.
WINDOW = 0.02
MOST_WINDOWS = 50
#: Seconds for which a busy feed lets acknowledgements collect.
COLLECT = 0.02
#: Seconds for which a feed with a backlog serves the lanes that it knows, and leases only if it is about to run out.
BACKLOG_REST = 0.1


class Plan(NamedTuple):
    """The time of a feed's next pass, and the most rows that it may lease."""

    at: float
    rows: int


@dataclass
class Timing:
    """The times that govern one feed's passes. All are monotonic, and in seconds."""

    #: The time from which rows may be due. It is in the future while the feed waits for its next poll.
    _since: float = 0.0
    _notified_at: float = -math.inf
    _rest_until: float = 0.0
    #: The length of a rotation, which is 0 for a single feed, and the start of any one of this feed's windows.
    _period: float = 0.0
    _phase: float = 0.0

    def join(self, rotation: Rotation, now: float) -> None:
        """Take a place in the rotation, which follows the database's clock."""
        self._period = WINDOW * min(rotation.feeds, MOST_WINDOWS) if rotation.feeds > 1 else 0.0
        self._phase = now - rotation.clock + WINDOW * rotation.rank

    def is_due(self, now: float) -> bool:
        """Return whether rows may be due."""
        return self._since <= now

    def expect(self, now: float) -> None:
        """Note that rows may be due now."""
        self._since = min(self._since, now)

    def notify(self, now: float) -> None:
        self.expect(now)
        self._notified_at = now

    def plan(self, now: float, *, room: int, idle: int, is_starved: bool) -> Plan:
        """Plan the next pass.

        Args:
            room: The rows that the feed may prefetch.
            idle: The rows that its worker could start at once.
            is_starved: Whether the worker is about to run out of rows although more are due, and so must not rest.
        """
        prefetch = Plan(max(self._since + self._period, 0.0 if is_starved else self._rest_until), room)
        if idle <= 0 or self._since + self._period <= now or not self._period:
            return prefetch
        start = max(self._since, self._rest_until)
        elapsed = (start - self._phase) % self._period
        return min(prefetch, Plan(start if elapsed < WINDOW else start - elapsed + self._period, min(room, idle)))

    def finish(self, began: float, now: float, *, count: int, has_more: bool, wait: float) -> None:
        """Note a pass that leased `count` rows. Unless it `has_more`, the next poll follows within `wait` seconds."""
        # A pass costs about the same for one row as for twenty, so let room and rows collect. A lone row may be a
        # step of a chain, whose successor should not wait.
        is_lone = count == 1 and not has_more
        self._rest_until = 0.0 if is_lone else now + min(REST_FACTOR * (now - began), LONGEST_REST)
        if has_more:
            self._rest_until = max(self._rest_until, now + BACKLOG_REST)
        else:
            # Producers skip a notification that closely follows another.
            is_early = began < self._notified_at + NOTIFY_INTERVAL
            self._since = min(now + wait, self._notified_at + NOTIFY_INTERVAL if is_early else math.inf)
