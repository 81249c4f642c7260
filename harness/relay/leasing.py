"""Select the rows that the relay publishes next: by priority, fairly, and in order within each key.

A poll finds the lanes with due rows (see `lanes`), gives each a share of the batch, and leases those rows in one
statement. Its cost depends neither on the rows that are not yet due nor on the length of a lane.

A row that is paused or must wait for its turn is set aside, so that polls do not reread it. An expired claim needs no
turn, because its handler will not run again.
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from sqlalchemy import TextClause, text
from sqlalchemy.orm import Session

from harness.relay.lane_search import LaneIndex, SearchState, dump_shares
from harness.relay.lanes import DueLanes, Read, Share
from harness.schema.relay_error import HELD_BY_TRANSACTION, IN_FLIGHT, PAUSED, RECHECK_AT, WAITS_ITS_TURN
from harness.schema.tables import DUE
from harness.store.inbox import NO_CAPS, Caps, Inbox, InboxRow

#: Maximum seconds between checks of a row that an open transaction holds up.
LONGEST_HOLD = 2.0
#: The factor by which a poll reads more rows while most are waiting for their turn.
DEEP = 10
#: The batches that use the full lease statement after one has met an ordered row or a pause.
FULL_BATCHES = 100
#: The bytes of message bodies after which a batch is full.
BATCH_BYTES = 32 * 2**20
#: In a query of rows with a `size`, the bytes of those before each.
BYTES_BEFORE = "sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size"
#: Takes the `shares` and `limit` of a batch, among other parameters, and returns the rows that it has read.
ReadShares = Callable[[Mapping[str, Any]], Sequence[Any]]


@dataclass
class Cursor:
    """The position at which the next batch begins."""

    progress: SearchState = field(default_factory=SearchState)
    #: The number of rows that the last batch leased or set aside.
    looked: int = 0
    #: Whether more rows may be ready, so that the relay should not sleep.
    more: bool = False
    #: Whether most rows of the last batch were waiting for their turn, so that the next batch reads more.
    deep: bool = False
    #: Seconds until a row held up by an open transaction should be checked again.
    held: float | None = None
    #: The ordering keys of the rows that the last batch sent back to wait for their turn.
    sent_back: frozenset[str] = frozenset()
    #: The batches to go before the short lease statement is tried again.
    full_batches: int = 0

    def copy(self) -> Cursor:
        return replace(self, progress=self.progress.copy())

    def skip_batch(self) -> None:
        """Note a batch for which nothing was due."""
        self.looked = 0
        self.more = self.progress.finish_batch(0)
        self.deep = False
        self.held = None
        self.sent_back = frozenset()


@dataclass(frozen=True, slots=True)
class InFlight:
    """The published rows of the consumers that have a limit."""

    #: The number of further rows that each consumer may have.
    rooms: Mapping[str, int] = field(default_factory=dict)
    #: The IDs of rows whose lease has expired. They may be running or queued, so they keep their place.
    expired: list[int] = field(default_factory=list)


class Dispatch:
    """The statements that select and lease rows. A worker that leases for itself marks them with its `token`."""

    def __init__(self, inbox: Inbox, token: int | None = None) -> None:
        self.token = token
        self._columns = ", ".join(column.name for column in inbox.columns)
        self.inbox = inbox.table
        self.order = inbox.order
        self.locks = inbox.key_locks
        self.pauses = inbox.pauses
        self.index = LaneIndex(inbox.table)
        self._build_row = inbox.build_row
        self._in_flight = text(self._in_flight_statement())
        self._full = cache(self._full_statement)
        self._short = cache(self._short_statement)

    def lease(
        self,
        session: Session,
        service: str,
        *,
        limit: int,
        lease: float,
        longest: float,
        highest_first: bool = True,
        caps: Caps = NO_CAPS,
        cursor: Cursor | None = None,
    ) -> list[InboxRow]:
        """Lease up to `limit` due rows of a service, advance `cursor`, and return the rows in publishing order.

        With `highest_first`, priority 9 is the most urgent, as in RabbitMQ. Otherwise 0 is. The lease lasts `lease`
        seconds and doubles with every dispatch up to `longest`, so that a backlog in the broker does not multiply
        deliveries.
        """
        cursor = cursor or Cursor()
        self.index.begin_batch(session, service, cursor.progress)
        in_flight = self._count_in_flight(session, service, caps, cursor.progress.lanes)

        def read(values: Mapping[str, Any]) -> Sequence[Any]:
            terms = {"service": service, "lease": lease, "longest": longest, "bytes": BATCH_BYTES}
            return self._read_and_lease(session, {**values, **terms}, cursor)

        return self.take(read, cursor, limit, highest_first=highest_first, caps=caps, in_flight=in_flight)

    def take(
        self,
        read_shares: ReadShares,
        cursor: Cursor,
        limit: int,
        *,
        highest_first: bool,
        caps: Caps = NO_CAPS,
        in_flight: InFlight | None = None,
    ) -> list[InboxRow]:
        """Do what `lease` does with the lanes that `cursor` knows. It is unchanged if `read_shares` raises."""
        in_flight = in_flight or InFlight()
        progress = cursor.progress
        lanes = progress.lanes
        look = limit * DEEP if cursor.deep else limit
        scan_only = lanes.scan_only_shares(look)
        shares = scan_only + lanes.shares(look, in_flight.rooms, highest_first=highest_first)
        most = look + sum(share.rows for share in scan_only)
        rows: Sequence[Any] = ()
        if shares or in_flight.expired:
            values: dict[str, Any] = {"shares": dump_shares(shares), "expired": in_flight.expired}
            values |= {"limit": limit, "look": most, "scan_only": len(scan_only), "has_backlog": progress.has_backlog}
            rows = read_shares(values)
        sent = [row for row in rows if row.id is not None]
        read = [_to_read(row, shares, caps) for row in rows if row.share is not None]
        lanes.advance(shares, read, cut_short=len(rows) >= most)
        taken = Counter(row.consumer for row in sent)
        full = {consumer for consumer, room in in_flight.rooms.items() if room <= taken[consumer]}
        cursor.looked = len(sent) + sum(row.turn != "go" for row in rows)
        cursor.more = progress.finish_batch(cursor.looked, full) or bool(lanes.scan_only)
        cursor.deep = cursor.looked >= look and len(sent) < limit / 2
        cursor.sent_back = frozenset(row.read_key for row in rows if row.turn == "back")
        cursor.held = rows[0].held if rows else None
        sign = -1 if highest_first else 1
        sent.sort(key=lambda row: (sign * min(max(row.priority, 0), 9), row.available_at, row.id))
        return [self._build_row(row, caps.holds(row.consumer)) for row in sent]

    def _read_and_lease(self, session: Session, values: Mapping[str, Any], cursor: Cursor) -> Sequence[Any]:
        """Try the short statement first. Planning the full one takes most of a small batch's time."""
        pauses = self.pauses.exists(session)
        if not cursor.full_batches:
            rows = session.execute(self._short(pauses), values).all()
            if all(row.turn == "go" for row in rows):
                return rows
            cursor.full_batches = FULL_BATCHES
        cursor.full_batches -= 1
        return session.execute(self._full(pauses), values).all()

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
        # One round trip: the last statement runs under the lock, and so sees what its last holder committed. The
        # timeout takes the lock from a relay that has frozen.
        return f"""
            SET LOCAL idle_in_transaction_session_timeout = '30s';
            SELECT set_config('harness.counting', pg_try_advisory_xact_lock(hashtextextended(:lock, 0))::text, true);
            SELECT cap.key AS consumer, cap.value::int - published.count AS room, published.expired
            FROM json_each_text(CAST(:limits AS json)) cap CROSS JOIN LATERAL (
                SELECT count(*), array_agg(id) FILTER (WHERE leased_until <= now()) AS expired FROM (
                    SELECT id, leased_until FROM {self.inbox.fullname}
                    WHERE service = :service AND consumer = cap.key AND {IN_FLIGHT} LIMIT cap.value::int
                ) few
            ) published WHERE current_setting('harness.counting')::boolean"""

    def _short_statement(self, pauses: bool) -> TextClause:
        """Like `_full_statement`, but change nothing if any row is ordered or the service has a pause."""
        paused = f"EXISTS ({self.pauses.of_service(':service')})" if pauses else "false"
        return text(f"""
            WITH due AS MATERIALIZED ({self._lock_due()}),
                judged AS MATERIALIZED (
                    SELECT *, CASE WHEN count(sequence) OVER () = 0 AND NOT {paused} THEN 'go' END AS turn FROM due
                ),
                leased AS ({self._lease_rows()})
            SELECT j.id AS read_id, j.share, j.due, j.turn, leased.*, NULL AS held
            FROM judged j LEFT JOIN leased USING (id)""")

    def _full_statement(self, pauses: bool) -> TextClause:
        """Build the statement that yields every row it reads, with its columns if it was leased."""
        return text(f"""
            {self.locks.snapshot(":service", always=":has_backlog")}
            WITH seen_locks AS MATERIALIZED (SELECT unnest(current_setting('harness.seen_locks')::bigint[]) AS number),
                due AS MATERIALIZED ({self._lock_due()}),
                judged AS MATERIALIZED (SELECT d.*, {self._turn("d", pauses)} AS turn FROM due d),
                leased AS ({self._lease_rows()}),
                set_aside AS ({self._set_aside()})
            SELECT j.id AS read_id, j.ordering_key AS read_key, j.share, j.due, j.turn, leased.*,
                (SELECT min(held) FROM set_aside) AS held
            FROM judged j LEFT JOIN leased USING (id)""")

    def _lock_due(self) -> str:
        """Return a query that locks the rows in `:expired`, then those of each share, until it has `:look`."""
        expired = "id = ANY(CAST(:expired AS bigint[]))"
        return f"""
            SELECT NULL AS share, again.* FROM (
                SELECT {_JUDGED_BY}, {DUE} AS due FROM {self.inbox.fullname}
                WHERE {expired} AND (relay_error IS NULL AND leased_until <= now()) IS TRUE FOR UPDATE SKIP LOCKED
            ) again
            UNION ALL {self.index.lock_shares(_JUDGED_BY, f"NOT {expired}")}
            LIMIT :look"""

    def _turn(self, row: str, pauses: bool) -> str:
        """Return SQL that decides whether `row` may `go`, is `paused`, goes `back` to wait, or is `held` briefly."""
        order = self.order
        return f"""CASE
            WHEN {self.pauses.holds(row) if pauses else "false"} AND {order.is_claim(row)} IS NOT TRUE THEN 'paused'
            WHEN {row}.sequence IS NULL THEN 'go'
            WHEN NOT ({order.is_first(row)} AND {order.is_free(row)})
            THEN CASE WHEN {order.is_claim(row)} THEN 'go' ELSE 'back' END
            WHEN {self.locks.is_held(row)} THEN 'held'
            ELSE 'go' END"""

    def _lease_rows(self) -> str:
        """Return the statement that leases the first `:limit` rows that may go, except from `:scan_only` shares."""
        ready = (
            f"SELECT id, {BYTES_BEFORE} AS before FROM judged WHERE turn = 'go' AND (share < :scan_only) IS NOT TRUE"
        )
        return f"""
            UPDATE {self.inbox.fullname} SET
                leased_until = clock_timestamp()
                    + least(:lease * power(2, least(dispatches, 30)), :longest) * interval '1 second',
                relay_error = NULL, {"" if self.token is None else f"lease_token = {self.token:d},"}
                dispatches = dispatches + 1,
                -- Only the first dispatch of a generation counts as a delivery: an expired lease proves no start.
                deliveries = deliveries + CASE dispatches WHEN 0 THEN 1 ELSE 0 END
            WHERE id = ANY(ARRAY(SELECT id FROM ({ready}) ready WHERE before < :bytes LIMIT :limit))
            RETURNING {self._columns}"""

    def _set_aside(self) -> str:
        """Return the statement that postpones the rows that may not go, and yields the seconds of each hold."""
        held = _is_judged("= 'held'")
        paused = _is_judged("= 'paused'")
        waited = "extract(epoch FROM now() - greatest(created_at, available_at))"
        return f"""
            UPDATE {self.inbox.fullname} SET
                leased_until = CASE
                    WHEN {held} THEN now() + least({LONGEST_HOLD}, greatest(0.02, {waited} / 4)) * interval '1 second'
                    ELSE {RECHECK_AT} END,
                relay_error = CASE
                    WHEN {held} THEN '{HELD_BY_TRANSACTION}' WHEN {paused} THEN '{PAUSED}' ELSE '{WAITS_ITS_TURN}' END
            WHERE {_is_judged("<> 'go'")}
            RETURNING CASE WHEN {held} THEN extract(epoch FROM leased_until - now())::float8 END AS held"""


def _to_read(row: Any, shares: Sequence[Share], caps: Caps) -> Read:
    is_set_aside = row.turn != "go"
    is_in_the_way = is_set_aside and caps.holds(shares[row.share].lane.consumer)
    return Read(row.share, (row.due, row.read_id), row.id is not None or is_set_aside, is_in_the_way)


def _is_judged(turn: str) -> str:
    """Return the condition that a row's turn matches `turn`, an SQL operator and what follows it."""
    # Not a join: if the statistics show an almost empty inbox, that would scan the entries of all deleted rows.
    return f"id = ANY(ARRAY(SELECT id FROM judged WHERE turn {turn}))"


#: The columns that decide a row's turn, and whether it fits into the batch.
_JUDGED_BY = (
    "id, service, consumer, job_id, ordering_key, sequence, created_at, available_at, task, queue, tenant, "
    "relay_error, octet_length(body) AS size"
)
