"""Select the rows that the relay publishes next: by priority, fairly, and in order within each key.

A poll finds the lanes with due rows (see `lanes`), gives each a share of the batch, and leases those rows in one
statement. Its cost depends neither on the rows that are not yet due nor on the length of a lane.

A row that is paused or must wait for its turn is set aside, so that polls do not reread it. An expired claim needs no
turn, because its handler will not run again.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from sqlalchemy import Table, TextClause, text
from sqlalchemy.orm import Session

from harness.store.key_locks import KeyLocks
from harness.store.lanes import TENANT, DueLanes, LaneSearch, Progress, Share
from harness.store.ordering import HELD_BY_TRANSACTION, WAITS_ITS_TURN, Order
from harness.store.pauses import PAUSED, RELEASED, Pauses
from harness.store.tables import DUE, IN_FLIGHT, PRIORITY_CLASS

#: Seconds (±25%) for which a row waiting for its turn is set aside.
SET_ASIDE = 3600.0
#: Maximum seconds between checks of a row that an open transaction holds up.
LONGEST_HOLD = 2.0
#: The factor by which a poll reads more rows while most are waiting for their turn.
DEEP = 10


@dataclass
class Cursor:
    """The position at which the next batch begins."""

    progress: Progress = field(default_factory=Progress)
    #: The number of rows that the last batch leased or set aside.
    looked: int = 0
    #: Whether more rows may be ready, so that the relay should not sleep.
    more: bool = False
    #: Whether most rows of the last batch were waiting for their turn, so that the next batch reads more.
    deep: bool = False
    #: Seconds until a row held up by an open transaction should be checked again.
    held: float | None = None

    def copy(self) -> "Cursor":
        return replace(self, progress=self.progress.copy())


@dataclass(frozen=True, slots=True)
class Caps:
    """The maximum published or running rows per consumer, and the `default` for all others."""

    of: Mapping[str, int] = field(default_factory=dict)
    default: int | None = None

    def __bool__(self) -> bool:
        return bool(self.of) or self.default is not None

    def holds(self, consumer: str) -> bool:
        """Return whether a consumer has a limit."""
        return self.default is not None or consumer in self.of


@dataclass(frozen=True, slots=True)
class InFlight:
    """The published rows of the consumers that have a limit."""

    #: The number of further rows that each consumer may have.
    rooms: Mapping[str, int] = field(default_factory=dict)
    #: The IDs of rows whose lease has expired. They may be running or queued, so they keep their place.
    expired: Sequence[int] = ()


class Dispatch:
    """The statements that select and lease rows."""

    def __init__(self, inbox: Table, order: Order, locks: KeyLocks, pauses: Pauses) -> None:
        self.inbox, self.order, self.locks, self.pauses = inbox, order, locks, pauses
        self.lanes = LaneSearch(inbox)
        self._in_flight = text(self._in_flight_statement())
        # One variant per schema revision: older ones lack `order_places` or `pauses`.
        self._lease = cache(self._lease_statement)

    def lease(
        self,
        session: Session,
        service: str,
        *,
        limit: int,
        lease: float,
        longest: float,
        highest_first: bool,
        caps: Caps,
        cursor: Cursor,
    ) -> list[Any]:
        """Lease up to `limit` due rows of a service, advance `cursor`, and return the rows in publishing order."""
        lanes, look = cursor.progress.lanes, limit * DEEP if cursor.deep else limit
        # After a batch in which every row was locked, try the remaining lanes before finding the same ones again.
        self.lanes.search(session, service, cursor.progress, only_new=cursor.more and not cursor.looked)
        in_flight = self._count_in_flight(session, service, caps, lanes)
        shares = lanes.shares(look, in_flight.rooms, highest_first=highest_first)
        read: Sequence[Any] = ()
        if shares or in_flight.expired:
            _keep_planner_memory(session)
            places = self.order.has_places(session)
            values: dict[str, Any] = {"service": service, "shares": _dump(shares), "expired": list(in_flight.expired)}
            values |= {"limit": limit, "look": look, "lease": lease, "longest": longest}
            read = session.execute(self._lease(places, places and self.pauses.exists(session)), values).all()
        _advance(lanes, shares, read, cut_short=len(read) >= look)
        changed = [row for row in read if row.id is not None]
        sent = [row for row in changed if row.turn == "go"]
        taken = Counter(row.consumer for row in sent)
        full = {consumer for consumer, room in in_flight.rooms.items() if room <= taken[consumer]}
        cursor.looked, cursor.more = len(changed), bool(lanes.consumers() - full)
        cursor.deep = len(changed) >= look and len(sent) < limit / 2
        cursor.held = min((float(row.again) for row in changed if row.turn == "held"), default=None)
        sign = -1 if highest_first else 1
        return sorted(sent, key=lambda row: (sign * min(max(row.priority, 0), 9), row.available_at, row.id))

    def _count_in_flight(self, session: Session, service: str, caps: Caps, lanes: DueLanes) -> InFlight:
        """Lock and count the published rows of those consumers in `lanes` that have a limit."""
        limits = {name: caps.of.get(name, caps.default) for name in lanes.consumers() if caps.holds(name)}
        if not limits:
            return InFlight()
        values = {"service": service, "lock": f"{self.inbox.fullname}:caps:{service}", "limits": json.dumps(limits)}
        rows = session.execute(self._in_flight, values).all()
        # There are no rows while another relay is counting: leave the limited consumers to it.
        rooms = dict.fromkeys(limits, 0) | {row.consumer: row.room for row in rows}
        return InFlight(rooms, [row_id for row in rows for row_id in row.expired or ()])

    def _in_flight_statement(self) -> str:
        # Two statements in one round trip: the second runs under the lock, and so sees what its last holder committed.
        return f"""
            SELECT set_config('harness.counting', pg_try_advisory_xact_lock(hashtextextended(:lock, 0))::text, true);
            SELECT cap.key AS consumer, cap.value::int - published.count AS room, published.expired
            FROM json_each_text(CAST(:limits AS json)) cap CROSS JOIN LATERAL (
                SELECT count(*), array_agg(id) FILTER (WHERE leased_until <= now()) AS expired FROM (
                    SELECT id, leased_until FROM {self.inbox.fullname}
                    WHERE service = :service AND consumer = cap.key AND {IN_FLIGHT} LIMIT cap.value::int
                ) few
            ) published WHERE current_setting('harness.counting')::boolean"""

    def _lease_statement(self, blocks: bool, pauses: bool) -> TextClause:
        """Build the statement that yields every row it reads, with a NULL `id` if the batch had no room for it."""
        no_pauses = "SELECT '' AS what, '' AS name, NULL AS rate WHERE false"
        return text(f"""
            {self.locks.snapshot(":service")}
            WITH seen_locks AS MATERIALIZED (SELECT unnest(current_setting('harness.seen_locks')::bigint[]) AS number),
                pauses AS MATERIALIZED ({self.pauses.of_service() if pauses else no_pauses}),
                due AS MATERIALIZED ({self._lock_due()}),
                judged AS MATERIALIZED (SELECT d.*, {self._turn("d", blocks)} AS turn FROM due d),
                batch AS ({_BATCH}),
                changed AS ({self._update()})
            SELECT j.share, j.due, j.turn, changed.* FROM judged j LEFT JOIN changed USING (id)""")

    def _lock_due(self) -> str:
        """Return a query that locks the rows in `:expired`, then those of each share, until it has `:look`."""
        inbox = self.inbox.fullname
        columns = (
            "id, service, consumer, job_id, ordering_key, sequence, created_at, available_at, task, queue, tenant, "
            f"relay_error, {DUE} AS due"
        )
        # BETWEEN is redundant. Without it, statistics that show a single lane make the planner read `inbox_due_idx`.
        return f"""
            SELECT NULL AS share, again.* FROM (
                SELECT {columns} FROM {inbox}
                WHERE id = ANY(CAST(:expired AS bigint[])) AND {IN_FLIGHT} AND leased_until <= now() IS TRUE
                FOR UPDATE SKIP LOCKED
            ) again
            UNION ALL
            SELECT s.number, lane.* FROM json_to_recordset(CAST(:shares AS json))
                AS s(number int, class int, of_consumer text, of_tenant text, since timestamptz, most int)
            CROSS JOIN LATERAL (
                SELECT {columns} FROM {inbox}
                WHERE service = :service AND {PRIORITY_CLASS} = s.class AND consumer = s.of_consumer
                  AND {TENANT} = s.of_tenant AND {TENANT} BETWEEN s.of_tenant AND s.of_tenant
                  AND {DUE} BETWEEN s.since AND now() AND id <> ALL(CAST(:expired AS bigint[]))
                ORDER BY {DUE} LIMIT s.most FOR UPDATE SKIP LOCKED
            ) lane
            LIMIT :look"""

    def _turn(self, row: str, blocks: bool) -> str:
        """Return SQL that decides whether `row` may `go`, is `paused`, goes `back` to wait, or is `held` briefly."""
        order = self.order
        return f"""CASE
            WHEN EXISTS (
                SELECT 1 FROM pauses p WHERE {self.pauses.match("p", row)}
                  AND (p.rate IS NULL OR {row}.relay_error IS DISTINCT FROM '{RELEASED}')
            ) AND {order.is_claim(row)} IS NOT TRUE THEN 'paused'
            WHEN {row}.sequence IS NULL THEN 'go'
            WHEN NOT ({order.is_first(row, blocks)} AND {order.is_free(row)})
            THEN CASE WHEN {order.is_claim(row)} THEN 'go' ELSE 'back' END
            WHEN {self.locks.is_held(row)} THEN 'held'
            ELSE 'go' END"""

    def _update(self) -> str:
        """Return the statement that leases the rows of `batch` that may go, and sets the others aside."""
        returned = ", ".join(f"i.{column.name}" for column in self.inbox.c if column.name != "expires_at")
        return f"""
            UPDATE {self.inbox.fullname} AS i SET
                leased_until = CASE b.turn
                    WHEN 'go' THEN clock_timestamp()
                        + least(:lease * power(2, least(i.dispatches, 30)), :longest) * interval '1 second'
                    WHEN 'held' THEN now() + least({LONGEST_HOLD}, greatest(0.02,
                        extract(epoch FROM now() - greatest(b.created_at, b.available_at)) / 4)) * interval '1 second'
                    ELSE now() + {SET_ASIDE} * (0.75 + random() / 2) * interval '1 second' END,
                relay_error = CASE b.turn WHEN 'back' THEN '{WAITS_ITS_TURN}' WHEN 'held' THEN '{HELD_BY_TRANSACTION}'
                    WHEN 'paused' THEN '{PAUSED}' END,
                dispatches = i.dispatches + CASE WHEN b.turn = 'go' THEN 1 ELSE 0 END,
                -- Only the first dispatch of a generation counts as a delivery: an expired lease proves no start.
                deliveries = i.deliveries + CASE WHEN b.turn = 'go' AND i.dispatches = 0 THEN 1 ELSE 0 END
            FROM batch b WHERE i.id = b.id
            RETURNING {returned}, extract(epoch FROM i.leased_until - now()) AS again"""


#: Selects the first `:limit` rows that may go, and all rows to set aside.
_BATCH = """
    SELECT * FROM (SELECT *, row_number() OVER (PARTITION BY turn ORDER BY share NULLS FIRST, due) AS nth FROM judged) j
    WHERE turn <> 'go' OR nth <= :limit"""


def _dump(shares: Sequence[Share]) -> str:
    names = ("number", "class", "of_consumer", "of_tenant", "since", "most")
    values = [(number, *share.lane, share.since.isoformat(), share.rows) for number, share in enumerate(shares)]
    return json.dumps([dict(zip(names, one, strict=True)) for one in values])


def _advance(lanes: DueLanes, shares: Sequence[Share], read: Sequence[Any], *, cut_short: bool) -> None:
    """Send the lanes that had their turn to the back, and forget those that ran out of rows."""
    rows_of: dict[int, list[Any]] = defaultdict(list)
    for row in read:
        if row.share is not None:
            rows_of[row.share].append(row)
    last = max(rows_of, default=-1) if cut_short else len(shares)
    for number, share in enumerate(shares[: last + 1]):
        rows = rows_of[number]
        left = [row.due for row in rows if row.id is None]
        if left and len(left) == len(rows):
            continue  # the batch was full before this lane's turn
        if left or len(rows) == share.rows or number == last:
            lanes.requeue(share.lane, min(left, default=max(row.due for row in rows)))
        else:
            lanes.remove(share.lane)


def _keep_planner_memory(session: Session) -> None:
    """Stop the server process from returning the planner's memory to the system after every lease.

    Mapping it again takes hundreds of page faults. glibc raises its trim threshold once a large block has been freed.
    """
    info = session.connection().info
    if "harness_keeps_memory" not in info:
        session.execute(text("SELECT octet_length(repeat(repeat('x', 2000), 1000))"))
        info["harness_keeps_memory"] = True
