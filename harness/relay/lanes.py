"""Serve the lanes that have due rows in turn.

The rows of one priority class, consumer, queue and tenant form a lane. No index can list the lanes that are due,
because that changes with the clock. So each relay searches for them (see `lane_search`) and remembers them here. That
memory is only a hint: the next full search finds any row that it lacks.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from datetime import datetime
from itertools import islice, zip_longest
from math import ceil, inf
from typing import NamedTuple

#: A row's place in its lane: its due time and its ID.
Place = tuple[datetime, int]
#: A consumer and the hash of a queue.
Route = tuple[str, int]


class Lane(NamedTuple):
    """The key of a lane. `queue` is a hash of the name, and `tenant` is empty for rows without one."""

    priority: int
    consumer: str
    queue: int
    tenant: str


class Share(NamedTuple):
    """A lane's part of a batch: up to `rows` rows, beginning at `start`."""

    lane: Lane
    start: Place
    rows: int


class Read(NamedTuple):
    """A row that was read for the share with the index `share`. Unless it was `taken`, it is still due."""

    share: int
    place: Place
    taken: bool
    #: Whether it was set aside, under an in-flight limit.
    is_in_the_way: bool = False


class DueLanes:
    """The lanes that may have due rows, in the order of their turns, each with the place from which to read it.

    If `queues` is given, lanes whose queue has another hash are ignored.
    """

    def __init__(self, queues: Set[int] | None = None) -> None:
        self.queues = queues
        #: Places by priority class, then by consumer and queue, then by tenant.
        self._classes: dict[int, dict[Route, dict[str, Place]]] = {}
        #: The route of each row of the last batch, by ID.
        self._route_of: dict[int, Route] = {}
        #: The monotonic time until which each suspended route gets no share.
        self._suspended: dict[Route, float] = {}
        #: The duration of the last failure. The next batch extends the suspensions by that much, to `_extended_until`.
        self._failure_seconds: float | None = None
        self._extended_until = 0.0
        #: The lanes that are read only to set rows aside, until one that may be published comes up. Under an in-flight
        #: limit, a lane would otherwise get past a backlog of paused or ordered rows one row at a time.
        self.scan_only: set[Lane] = set()

    def __iter__(self) -> Iterator[Lane]:
        for priority, routes in self._classes.items():
            for route, tenants in routes.items():
                yield from (Lane(priority, *route, tenant) for tenant in tenants)

    def copy(self) -> DueLanes:
        made = DueLanes(self.queues)
        made._suspended = dict(self._suspended)
        made.scan_only = set(self.scan_only)
        made._failure_seconds = self._failure_seconds
        made._extended_until = self._extended_until
        for priority, routes in self._classes.items():
            made._classes[priority] = {route: dict(tenants) for route, tenants in routes.items()}
        return made

    def consumers(self) -> set[str]:
        """Return the consumers of the lanes that are not suspended."""
        return {route[0] for routes in self._classes.values() for route in routes if route not in self._suspended}

    def priorities(self) -> set[int]:
        """Return the priority classes that have a lane."""
        return set(self._classes)

    def get_urgency(self, *, highest_first: bool) -> float:
        """Return a number that is higher the more urgent the first class is."""
        return max((each if highest_first else -each for each in self._classes), default=-inf)

    def suspend(self, row_ids: Iterable[int], seconds: float) -> None:
        """Pass over the consumers and queues of these rows of the last batch, which the broker did not accept.

        Their backlog would otherwise fill every batch, and keep less urgent rows from being published.
        """
        routes = [self._route_of[row_id] for row_id in row_ids if row_id in self._route_of]
        self._suspended |= dict.fromkeys(routes, time.monotonic() + seconds)

    def extend_suspensions(self, seconds: float) -> None:
        """Let the other lanes have the next batch, and as much time as a failure has taken, before any resumes.

        Several failing queues would otherwise take turns, each resuming while the next one fails.
        """
        self._failure_seconds = seconds

    def resume(self) -> None:
        """End the suspensions that have expired, unless `extend_suspensions` has prolonged them."""
        now = time.monotonic()
        if self._failure_seconds is not None:
            self._extended_until, self._failure_seconds = now + self._failure_seconds, None
        if self._suspended and (now > self._extended_until or not self.consumers()):
            self._suspended = {route: until for route, until in self._suspended.items() if until > now}

    def add(self, lane: Lane, start: Place) -> None:
        """Note that a lane has a due row at `start`. A known lane keeps its turn."""
        if self.queues is not None and lane.queue not in self.queues:
            return
        tenants = self._classes.setdefault(lane.priority, {}).setdefault((lane.consumer, lane.queue), {})
        tenants[lane.tenant] = min(start, tenants.get(lane.tenant, start))

    def remove(self, lane: Lane) -> None:
        """Forget a lane, and send the other lanes of its consumer and queue to the back."""
        routes = self._classes[lane.priority]
        route = (lane.consumer, lane.queue)
        tenants = routes.pop(route)
        del tenants[lane.tenant]
        self.scan_only.discard(lane)
        if tenants:
            routes[route] = tenants
        elif not routes:
            del self._classes[lane.priority]

    def shares(self, rows: int, rooms: Mapping[str, int], *, highest_first: bool) -> list[Share]:
        """Divide `rows` equally among the next lanes of each class, most urgent class first.

        The consumers in `rooms` get at most that many rows in all.
        """
        left = dict(rooms)
        shares = []
        for priority in sorted(self._classes, reverse=highest_first):
            lanes = list(islice(self._in_turn(priority, left), rows))
            unserved = Counter(lane.consumer for lane, _ in lanes)
            for lane, start in lanes:
                share = ceil(rows / len(lanes))
                if lane.consumer in left:
                    share = min(share, ceil(left[lane.consumer] / unserved[lane.consumer]))
                    left[lane.consumer] -= share
                    unserved[lane.consumer] -= 1
                shares.append(Share(lane, start, share))
        return shares

    def scan_only_shares(self, rows: int) -> list[Share]:
        """Divide `rows` equally among the `scan_only` lanes, which `shares` leaves out."""
        return [
            Share(lane, self._classes[lane.priority][lane[1:3]][lane.tenant], ceil(rows / len(self.scan_only)))
            for lane in self.scan_only
        ]

    def advance(self, shares: Sequence[Share], rows: Iterable[Read], *, cut_short: bool) -> None:
        """Send the lanes that had their turn to the back, and forget those that ran out of rows.

        `cut_short` means that reading stopped at the last of `rows`, because the batch was full.
        """
        rows_of: dict[int, list[Read]] = defaultdict(list)
        self._route_of = {}
        for row in rows:
            rows_of[row.share].append(row)
            self._route_of[row.place[1]] = shares[row.share].lane[1:3]
        last = max(rows_of, default=-1) if cut_short else len(shares)
        for number, share in enumerate(shares[: last + 1]):
            read = rows_of[number]
            left = [row.place for row in read if not row.taken]
            self.scan_only.discard(share.lane)
            if left and len(left) == len(read):
                continue  # it keeps its turn
            self.remove(share.lane)
            if left or len(read) == share.rows or number == last:
                self.add(share.lane, min(left, default=max(row.place for row in read)))
                if all(row.is_in_the_way for row in read):
                    self.scan_only.add(share.lane)

    def _in_turn(self, priority: int, rooms: Mapping[str, int]) -> Iterator[tuple[Lane, Place]]:
        """Yield a tenant of each consumer and queue in turn, so that a job with many tenants holds up no other."""
        routes = [route for route in self._classes[priority] if route not in self._suspended]
        yielded = Counter[str]()
        tenants = [islice(self._list_tenants(priority, route), rooms.get(route[0])) for route in routes]
        for turn in zip_longest(*tenants):
            for (consumer, queue), tenant in zip(routes, turn, strict=True):
                if tenant is not None and yielded[consumer] != rooms.get(consumer):
                    yielded[consumer] += 1
                    yield Lane(priority, consumer, queue, tenant[0]), tenant[1]

    def _list_tenants(self, priority: int, route: Route) -> Iterator[tuple[str, Place]]:
        tenants = self._classes[priority][route].items()
        return (each for each in tenants if (priority, *route, each[0]) not in self.scan_only)
