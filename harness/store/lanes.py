"""Find the lanes that have due rows, and serve them in turn.

The rows of one priority class, consumer and tenant form a lane. No index can list the lanes that are due, because that
changes with the clock. So each relay searches for them and remembers them in `DueLanes`. That memory is only a hint:
the next full search finds any row that it lacks.

A full search is cheap unless there is a backlog, or an open snapshot keeps the index entries of deleted rows. After an
expensive one, the relay searches only the rows that became due recently, for a time in proportion to that cost.
"""

import json
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import islice, zip_longest
from math import ceil
from typing import Any, NamedTuple

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.store.tables import DUE, PRIORITY_CLASS

PRIORITY_CLASSES = range(10)
#: The rows that a search of a window reads, and the lanes per class that a walk returns.
PAGE = 1000
#: How far before the previous poll a search begins, widest first. None is a full search. The windows overlap because a
#: row becomes visible when its transaction commits, which may be long after its due time.
WINDOWS = (None, timedelta(seconds=60), timedelta(seconds=1))
#: Seconds before a window is searched again, per index entry that it read: about 20 times as long as reading takes.
REST_PER_ENTRY = 5e-6
#: The longest such rest, in seconds.
LONGEST_REST = 10.0

TENANT = "coalesce(tenant, '')"


class Lane(NamedTuple):
    """The rows of one priority class, consumer and tenant. The tenant is empty for rows without one."""

    priority: int
    consumer: str
    tenant: str


class Share(NamedTuple):
    """A lane's part of a batch: up to `rows` rows that became due at or after `since`."""

    lane: Lane
    since: datetime
    rows: int


class DueLanes:
    """The lanes that may have due rows, in the order of their turns, each with the time from which to read it."""

    def __init__(self) -> None:
        self._classes: dict[int, dict[str, dict[str, datetime]]] = {}

    def __iter__(self) -> Iterator[Lane]:
        for priority, consumers in self._classes.items():
            for consumer, tenants in consumers.items():
                yield from (Lane(priority, consumer, tenant) for tenant in tenants)

    def copy(self) -> "DueLanes":
        made = DueLanes()
        for priority, consumers in self._classes.items():
            made._classes[priority] = {consumer: dict(tenants) for consumer, tenants in consumers.items()}
        return made

    def consumers(self) -> set[str]:
        return {consumer for consumers in self._classes.values() for consumer in consumers}

    def add(self, lane: Lane, since: datetime) -> None:
        """Note that a lane has a due row at `since`. A known lane keeps its turn."""
        tenants = self._classes.setdefault(lane.priority, {}).setdefault(lane.consumer, {})
        tenants[lane.tenant] = min(since, tenants.get(lane.tenant, since))

    def remove(self, lane: Lane) -> None:
        """Forget a lane, and send its consumer to the back."""
        consumers = self._classes[lane.priority]
        tenants = consumers.pop(lane.consumer)
        del tenants[lane.tenant]
        if tenants:
            consumers[lane.consumer] = tenants
        elif not consumers:
            del self._classes[lane.priority]

    def requeue(self, lane: Lane, since: datetime) -> None:
        """Send a lane to the back. Its next turn continues at `since`."""
        self.remove(lane)
        self.add(lane, since)

    def shares(self, rows: int, rooms: Mapping[str, int], *, highest_first: bool) -> list[Share]:
        """Divide `rows` equally among the next lanes of each class, most urgent class first.

        The consumers in `rooms` get at most that many rows in all.
        """
        left, shares = dict(rooms), []
        for priority in sorted(self._classes, reverse=highest_first):
            lanes = list(islice(self._in_turn(priority, rows, left), rows))
            unserved = Counter(lane.consumer for lane in lanes)
            for lane in lanes:
                share = ceil(rows / len(lanes))
                if lane.consumer in left:
                    share = min(share, ceil(left[lane.consumer] / unserved[lane.consumer]))
                    left[lane.consumer] -= share
                    unserved[lane.consumer] -= 1
                shares.append(Share(lane, self._classes[priority][lane.consumer][lane.tenant], share))
        return shares

    def _in_turn(self, priority: int, most: int, rooms: Mapping[str, int]) -> Iterator[Lane]:
        """Yield a lane of each consumer in turn, so that a job with many tenants does not hold up other jobs."""
        consumers = self._classes[priority]
        tenants = [islice(of, min(most, rooms.get(consumer, most))) for consumer, of in consumers.items()]
        for turn in zip_longest(*tenants):
            for consumer, tenant in zip(consumers, turn, strict=True):
                if tenant is not None:
                    yield Lane(priority, consumer, tenant)


@dataclass
class Progress:
    """What a relay remembers between searches."""

    lanes: DueLanes = field(default_factory=DueLanes)
    #: The database's time at the previous search.
    searched_at: datetime | None = None
    #: For each window, the monotonic time before which it is not searched again.
    rests: dict[timedelta | None, float] = field(default_factory=dict)
    #: For each priority class, the consumer and tenant after which the walk continues.
    walked: dict[int, tuple[str, str]] = field(default_factory=dict)

    def copy(self) -> "Progress":
        return replace(self, lanes=self.lanes.copy(), rests=dict(self.rests), walked=dict(self.walked))


class LaneSearch:
    """The statements that find due lanes."""

    def __init__(self, inbox: Table) -> None:
        self._inbox = inbox.fullname
        self._indexes = [f"to_regclass('{inbox.schema}.inbox_{name}_idx')" for name in ("due", "lanes")]
        # A walk may read every page of its index, so it is the cheaper way only once more rows than that are due.
        rows = f"greatest({PAGE}, pg_relation_size({self._indexes[1]}) / current_setting('block_size')::int)"
        self._oldest = text(self._measured(self._by_time("true", "ASC", rows)))
        self._newest = text(self._measured(self._by_time(f"{DUE} >= :start", "DESC", str(PAGE))))
        self._walk = text(self._measured(self._by_lane()))

    def search(self, session: Session, service: str, progress: Progress, *, only_new: bool = False) -> None:
        """Add the due lanes to `progress`, searching the widest window that has rested.

        With `only_new`, search only the rows that have become due since the previous search.
        """
        now = time.monotonic()
        rested = (window for window in WINDOWS if progress.rests.get(window, now) <= now)
        window = timedelta() if only_new else next(rested, WINDOWS[-1])
        if window is None or progress.searched_at is None:
            cost = self._search_all(session, service, progress)
        else:
            cost = self._search_since(session, service, progress, progress.searched_at - window)
        progress.rests[window] = time.monotonic() + min(cost * REST_PER_ENTRY, LONGEST_REST)

    def _search_all(self, session: Session, service: str, progress: Progress) -> int:
        found = session.execute(self._oldest, {"service": service}).one()
        progress.searched_at, lanes = found.now, _read_lanes(found)
        for lane, since in lanes.items():
            progress.lanes.add(lane, since)
        if found.truncated:
            return int(found.cost) + self._walk_lanes(session, service, progress)
        for lane in [lane for lane in progress.lanes if lane not in lanes]:
            progress.lanes.remove(lane)
        return int(found.cost)

    def _search_since(self, session: Session, service: str, progress: Progress, start: datetime) -> int:
        found = session.execute(self._newest, {"service": service, "start": start}).one()
        progress.searched_at = found.now
        for lane, since in _read_lanes(found).items():
            progress.lanes.add(lane, start if found.truncated else since)
        return int(found.cost)

    def _walk_lanes(self, session: Session, service: str, progress: Progress) -> int:
        """Find the next page of due lanes in each class, however many rows each of them has."""
        after = [Lane(priority, *progress.walked.get(priority, ("", ""))) for priority in PRIORITY_CLASSES]
        found = session.execute(self._walk, {"service": service, "after": _dump(after)}).one()
        pages: dict[int, list[Lane]] = {}
        for lane, since in _read_lanes(found).items():
            progress.lanes.add(lane, since)
            pages.setdefault(lane.priority, []).append(lane)
        progress.walked = {priority: page[-1][1:] for priority, page in pages.items() if len(page) == PAGE}
        return int(found.cost)

    def _by_time(self, condition: str, direction: str, limit: str) -> str:
        """Return a query for the lanes of the first or last `limit` due rows in `inbox_due_idx`."""
        return f"""
            SELECT priority, consumer, tenant, min(due) AS since, sum(count(*)) OVER () >= {limit} AS truncated
            FROM (
                SELECT {PRIORITY_CLASS} AS priority, consumer, {TENANT} AS tenant, {DUE} AS due FROM {self._inbox}
                WHERE service = :service AND {DUE} <= now() AND {condition} ORDER BY {DUE} {direction} LIMIT {limit}
            ) due GROUP BY priority, consumer, tenant ORDER BY since"""

    def _by_lane(self) -> str:
        """Return a query that skips from each due lane to the next in `inbox_lanes_idx`."""
        return f"""
            WITH RECURSIVE walk (class, last_consumer, last_tenant, since, n) AS (
                SELECT priority, consumer, tenant, CAST(NULL AS timestamptz), 0
                FROM json_to_recordset(CAST(:after AS json)) AS a(priority int, consumer text, tenant text)
                UNION ALL
                SELECT class, lane.*, n + 1 FROM walk CROSS JOIN LATERAL (
                    SELECT consumer, {TENANT}, {DUE} FROM {self._inbox}
                    WHERE service = :service AND {PRIORITY_CLASS} = class AND {DUE} <= now()
                      AND (consumer, {TENANT}) > (last_consumer, last_tenant)
                    ORDER BY consumer, {TENANT}, {DUE} LIMIT 1
                ) lane WHERE n < {PAGE}
            )
            SELECT class AS priority, last_consumer AS consumer, last_tenant AS tenant, since, false AS truncated
            FROM walk WHERE n > 0"""

    def _measured(self, query: str) -> str:
        """Return statements that yield the lanes of `query` in one row, with the index entries read as its `cost`."""
        # These counters include the entries of deleted rows. An index page takes as long as ten entries.
        reads = " + ".join(
            f"coalesce(pg_stat_get_xact_tuples_returned({index}) + 10 * pg_stat_get_xact_blocks_fetched({index}), 0)"
            for index in self._indexes
        )
        # Take the strongest table lock first: upgrading it later would deadlock with a migration that waits in between.
        return f"""
            SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off;
            LOCK TABLE {self._inbox} IN ROW EXCLUSIVE MODE;
            SELECT set_config('harness.reads', ({reads})::text, true);
            SELECT array_agg(priority) AS priorities, array_agg(consumer) AS consumers, array_agg(tenant) AS tenants,
                array_agg(since) AS times, bool_or(truncated) AS truncated, now() AS now,
                {reads} - current_setting('harness.reads')::bigint AS cost
            FROM ({query}) found"""


def _read_lanes(found: Any) -> dict[Lane, datetime]:
    if found.times is None:
        return {}
    return dict(zip(map(Lane, found.priorities, found.consumers, found.tenants), found.times, strict=True))


def _dump(lanes: Iterable[Lane]) -> str:
    return json.dumps([lane._asdict() for lane in lanes])
