"""SQL that finds the lanes with due rows, and reads each lane's share of a batch.

A full search is cheap unless there is a backlog, or an open snapshot keeps the index entries of deleted rows. After an
expensive one, the relay searches only the rows that became due recently, for a time in proportion to that cost. So
code that wakes a row should make it due now, and not at some earlier time.
"""

import json
import time
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.relay.lanes import DueLanes, Lane, Share
from harness.schema.tables import DUE, LANE, PRIORITY_CLASS, TIEBREAK

PRIORITY_CLASSES = range(10)
#: The rows that a search of a window reads, and the lanes per class that a walk returns.
PAGE = 1000
#: The overlap of each search window with the previous poll, widest first. None is a full search. They overlap because a
#: row becomes visible when its transaction commits, which may be long after its due time.
WINDOWS = (None, timedelta(seconds=60), timedelta(seconds=1))
#: Seconds before a window is searched again, per index entry beyond a page: about 50 times as long as reading takes.
COOLDOWN_PER_ENTRY = 2e-5
#: The longest such cooldown, in seconds.
MAX_COOLDOWN = 10.0
#: The same for a full search that was dear without a backlog. It finds only rows that committed a minute late.
MAX_IDLE_COOLDOWN = 60.0
#: While batches take nothing, one search in this many is a normal one. It drops the lanes that others have emptied.
MAX_EMPTY_BATCHES = 50

#: The types of a lane's fields, for `json_to_recordset`. The prefix sets them apart from the inbox's columns.
_FIELDS = "of_priority int, of_consumer text, of_queue int, of_tenant text"


Begin = Callable[[], AbstractContextManager[Session]]


class SearchPlan(NamedTuple):
    """The window to search, and the time at which it begins. That is None for a full search."""

    window: timedelta | None
    start: datetime | None


@dataclass
class SearchState:
    """The state that a relay keeps between searches."""

    lanes: DueLanes = field(default_factory=DueLanes)
    #: The database's time at the previous search.
    searched_at: datetime | None = None
    #: Seconds from then until the next row is due, if that is within a second.
    next_due: float | None = None
    #: For each window, the monotonic time before which it is not searched again.
    cooldowns: dict[timedelta | None, float] = field(default_factory=dict)
    #: For each priority class, the lane after which the walk continues.
    walked: dict[int, Lane] = field(default_factory=dict)
    #: The same for a second walk, which leaves each consumer and queue after one page.
    skipped: dict[int, Lane] = field(default_factory=dict)
    #: Whether the last full search read more than a page.
    has_backlog: bool = False
    #: The batches in a row that took nothing although lanes remain. Those are tried before the same are found again.
    empty_batches: int = 0
    #: Whether a search since the last full one, or that one, stopped before it had seen every due lane.
    incomplete: bool = False
    #: The rows taken since the last full search.
    taken: int = 0
    #: Whether `search_lanes` has run since the last batch, so that the next one needs no search of its own.
    is_searched: bool = False

    @property
    def has_nothing_due(self) -> bool:
        """Whether the next batch is known to be empty, and so needs no transaction."""
        return self.is_searched and not (self.lanes.consumers() or self.lanes.scan_only)

    def copy(self) -> SearchState:
        return replace(self, lanes=self.lanes.copy(), cooldowns=dict(self.cooldowns))

    def plan_search(self) -> SearchPlan:
        """Choose the widest window whose cooldown has ended."""
        now = time.monotonic()
        ready = (window for window in WINDOWS if self.cooldowns.get(window, now) <= now)
        window = timedelta() if self.empty_batches % MAX_EMPTY_BATCHES else next(ready, WINDOWS[-1])
        return SearchPlan(window, None if window is None or self.searched_at is None else self.searched_at - window)

    def finish_batch(self, taken: int, full: Set[str] = frozenset()) -> bool:
        """Note how many rows a batch took, and return whether more may be ready. The `full` consumers have no room."""
        consumers = self.lanes.consumers()
        more = bool(consumers - full)
        self.is_searched = False
        self.taken += taken
        self.empty_batches = self.empty_batches + 1 if more and not taken else 0
        if self.incomplete and self.taken and not consumers:
            self.rewind()
            return True
        return more

    def rewind(self) -> None:
        """Make the next search a full one, because rows are due that only it would find."""
        self.is_searched = False
        self.cooldowns = {}
        self.empty_batches = 0


class LaneIndex:
    """The statements for `inbox_routes_idx`, the index of lanes."""

    def __init__(self, inbox: Table) -> None:
        self._inbox = inbox.fullname
        self._indexes = [f"to_regclass('{inbox.schema}.{index}')" for index in ("inbox_due_idx", "inbox_routes_idx")]
        # A walk may read every page of its index, so it is the cheaper way only once more rows than that are due.
        rows = f"greatest({PAGE}, pg_relation_size({self._indexes[1]}) / current_setting('block_size')::int)"
        self._oldest = text(self._measured(self._by_time("true", "ASC", rows)))
        self._newest = text(self._measured(self._by_time(f"{DUE} >= :start", "DESC", str(PAGE))))
        self._prepare = text(self._preamble())
        self._walk = text(self._measured(self._by_lane()))

    def begin_batch(self, session: Session, service: str, progress: SearchState) -> None:
        """Prepare a transaction for `lock_shares`, and search unless that has just been done."""
        if progress.is_searched:
            session.execute(self._prepare)
        else:
            self.search(session, service, progress)

    def search(self, session: Session, service: str, progress: SearchState) -> None:
        """Add the due lanes to `progress`, searching the widest window whose cooldown has ended."""
        search = progress.plan_search()
        statement = self._oldest if search.start is None else self._newest
        found = session.execute(statement, {"service": service, "start": search.start}).one()
        self.apply(search, found, service, progress, lambda: nullcontext(session))

    def apply(self, search: SearchPlan, found: Any, service: str, progress: SearchState, begin: Begin) -> None:
        """Add the lanes that a search has `found` to `progress`. A backlog needs more statements, in `begin()`."""
        progress.searched_at = found.now
        progress.next_due = found.next_due
        cost = int(found.cost)
        longest = MAX_COOLDOWN
        if search.start is None:
            if progress.has_backlog and not found.truncated:  # the previous search has not marked the entries as dead
                longest = max(longest, MAX_IDLE_COOLDOWN)
            self._apply_full(found, progress)
            if found.truncated:
                with begin() as session:
                    cost += self._walk_lanes(session, service, progress)
            progress.has_backlog = cost > PAGE
        else:
            progress.incomplete |= bool(found.truncated)
            for lane, due in _read_lanes(found).items():
                progress.lanes.add(lane, (search.start if found.truncated else due, 0))
        progress.cooldowns[search.window] = time.monotonic() + min((cost - PAGE) * COOLDOWN_PER_ENTRY, longest)
        progress.lanes.resume()

    def lock_shares(self, columns: str, condition: str = "true") -> str:
        """Return a query that locks the rows of `:shares` (see `dump_shares`), each with its `share` and `due`."""
        in_lane = " AND ".join(f"{expression} = of_{name}" for name, expression in LANE.items())
        # BETWEEN is redundant. Without it, statistics that show a single lane make the planner read `inbox_due_idx`.
        return f"""
            SELECT share, lane.* FROM json_to_recordset(CAST(:shares AS json))
                AS s(share int, {_FIELDS}, start timestamptz, start_id bigint, most int)
            CROSS JOIN LATERAL (
                SELECT {columns}, {DUE} AS due FROM {self._inbox}
                WHERE service = :service AND {PRIORITY_CLASS} = of_priority AND {in_lane}
                  AND {LANE["tenant"]} BETWEEN of_tenant AND of_tenant
                  AND ({DUE}, {TIEBREAK}) >= (start, start_id) AND {DUE} <= now() AND {condition}
                ORDER BY {DUE}, {TIEBREAK} LIMIT most FOR UPDATE SKIP LOCKED
            ) lane"""

    def _apply_full(self, found: Any, progress: SearchState) -> None:
        lanes = _read_lanes(found)
        for lane, due in lanes.items():
            progress.lanes.add(lane, (due, 0))
        progress.incomplete = False
        progress.taken = 0
        if not found.truncated:
            for lane in [lane for lane in progress.lanes if lane not in lanes]:
                progress.lanes.remove(lane)

    def _walk_lanes(self, session: Session, service: str, progress: SearchState) -> int:
        """Find the next page of due lanes in each class, however many rows each of them has."""
        before = progress.walked
        first = {each: Lane(each, "", -(2**31), "") for each in PRIORITY_CLASSES}
        cost, progress.walked = self._walk_page(session, service, progress.lanes, (first | before).values())
        progress.incomplete = bool(progress.walked or before)
        if not progress.walked:
            return cost
        # One job may have enough due tenants for a hundred pages, and the jobs that follow it must not wait for them.
        after = [
            progress.skipped.get(priority, first[priority]) if priority in before else self._leave_route(lane)
            for priority, lane in progress.walked.items()
        ]
        more, ends = self._walk_page(session, service, progress.lanes, after)
        progress.skipped = {priority: self._leave_route(lane) for priority, lane in ends.items()}
        return cost + more

    def _walk_page(
        self, session: Session, service: str, lanes: DueLanes, after: Iterable[Lane]
    ) -> tuple[int, dict[int, Lane]]:
        """Add a page of lanes after each of `after`. Return the cost, and the last lane of each page that is full."""
        found = session.execute(self._walk, {"service": service, "after": json.dumps([*map(_name, after)])}).one()
        pages: dict[int, list[Lane]] = {}
        for lane, due in _read_lanes(found).items():
            lanes.add(lane, (due, 0))
            pages.setdefault(lane.priority, []).append(lane)
        return int(found.cost), {priority: page[-1] for priority, page in pages.items() if len(page) == PAGE}

    def _leave_route(self, lane: Lane) -> Lane:
        """Return a key that follows every tenant of a lane's consumer and queue."""
        return lane._replace(queue=min(lane.queue + 1, 2**31 - 1), tenant="")

    @property
    def _lane(self) -> str:
        """The select list for a row's lane and due time."""
        key = {"priority": PRIORITY_CLASS} | LANE
        return ", ".join(f"{key[name]} AS of_{name}" for name in Lane._fields) + f", {DUE} AS due"

    def _by_time(self, condition: str, direction: str, limit: str) -> str:
        """Return a query for the lanes of the first or last `limit` due rows in `inbox_due_idx`."""
        lane = ", ".join(f"of_{name}" for name in Lane._fields)
        return f"""
            SELECT {lane}, min(due) AS due, sum(count(*)) OVER () >= {limit} AS truncated FROM (
                SELECT {self._lane} FROM {self._inbox}
                WHERE service = :service AND {DUE} <= now() AND {condition} ORDER BY {DUE} {direction} LIMIT {limit}
            ) few GROUP BY {lane} ORDER BY due"""

    def _by_lane(self) -> str:
        """Return a query that skips from each due lane to the next, beginning at those in `:after`."""
        key = ", ".join(LANE.values())
        previous = ", ".join(f"walk.of_{name}" for name in LANE)
        return f"""
            WITH RECURSIVE walk AS (
                SELECT *, CAST(NULL AS timestamptz) AS due, 0 AS n
                FROM json_to_recordset(CAST(:after AS json)) AS a({_FIELDS})
                UNION ALL
                SELECT lane.*, n + 1 FROM walk CROSS JOIN LATERAL (
                    SELECT {self._lane} FROM {self._inbox}
                    WHERE service = :service AND {PRIORITY_CLASS} = walk.of_priority AND {DUE} <= now()
                      AND ({key}) > ({previous})
                    ORDER BY {key}, {DUE} LIMIT 1
                ) lane WHERE n < {PAGE}
            )
            SELECT *, false AS truncated FROM walk WHERE n > 0"""

    def _preamble(self) -> str:
        """Return the statements that must precede the others of this class in their transaction."""
        # A queue's statistics are always out of date, so leave the planner no alternative to ordered index scans.
        off = ("enable_seqscan", "enable_bitmapscan", "enable_sort", "enable_incremental_sort", "jit")
        settings = " ".join(f"SET LOCAL {setting} = off;" for setting in off)
        # Take the strongest table lock first: upgrading it later would deadlock with a migration that waits in between.
        return f"{settings} LOCK TABLE {self._inbox} IN ROW EXCLUSIVE MODE"

    def _measured(self, query: str) -> str:
        """Return statements that yield the lanes of `query` in one row, with the index entries read as its `cost`."""
        # These counters include the entries of deleted and uncommitted rows. A page takes as long as ten entries, and
        # where rows were updated at different times, each entry leads to another page of the table.
        entries = [f"coalesce(pg_stat_get_xact_tuples_returned({index}), 0)" for index in self._indexes]
        relations = (*self._indexes, f"to_regclass('{self._inbox}')")
        pages = [f"10 * coalesce(pg_stat_get_xact_blocks_fetched({relation}), 0)" for relation in relations]
        reads = " + ".join(entries + pages)
        lanes = ", ".join(f"array_agg(of_{name}) AS {name}" for name in Lane._fields)
        return f"""
            {self._preamble()};
            SELECT set_config('harness.reads', ({reads})::text, true);
            SELECT {lanes}, array_agg(due) AS due, bool_or(truncated) AS truncated, now() AS now,
                {reads} - current_setting('harness.reads')::bigint AS cost, (
                    SELECT extract(epoch FROM {DUE} - now())::float8 FROM {self._inbox}
                    WHERE service = :service AND {DUE} > now() AND {DUE} < now() + interval '1 s' ORDER BY {DUE} LIMIT 1
                ) AS next_due
            FROM ({query}) found"""


def dump_shares(shares: Sequence[Share]) -> str:
    """Return the `:shares` parameter of `LaneIndex.lock_shares`."""
    return json.dumps(
        [
            _name(lane) | {"share": number, "start": due.isoformat(), "start_id": row_id, "most": rows}
            for number, (lane, (due, row_id), rows) in enumerate(shares)
        ]
    )


def _name(lane: Lane) -> dict[str, Any]:
    return {f"of_{name}": value for name, value in zip(Lane._fields, lane, strict=True)}


def _read_lanes(found: Any) -> dict[Lane, datetime]:
    if found.due is None:
        return {}
    return dict(
        zip(map(Lane, found.priority, found.consumer, found.queue, found.tenant, strict=True), found.due, strict=True)
    )
