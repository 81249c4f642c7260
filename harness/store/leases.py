"""Select the rows that the relay publishes next: by priority, fairly, and in order within each key.

The rows of one consumer and tenant form a lane. Within a priority class, each lane with due rows gets an equal share of
the batch. The query skips from lane to lane in `inbox_lanes_idx`, so its cost does not grow with the backlog.

A row that is paused or must wait for its turn is set aside, so that polls do not reread it. An expired claim needs no
turn, because its handler will not run again.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.store.key_locks import KeyLocks
from harness.store.ordering import HELD_BY_TRANSACTION, WAITS_ITS_TURN, Order
from harness.store.pauses import PAUSED, RELEASED, Pauses
from harness.store.tables import DUE, PRIORITY_CLASS, qualify

#: Seconds (±25%) for which a row waiting for its turn is set aside.
SET_ASIDE = 3600.0
#: Maximum seconds between checks of a row that an open transaction holds up.
LONGEST_HOLD = 2.0
#: The factor by which a poll reads more rows while most are waiting for their turn.
DEEP = 10
PRIORITY_CLASSES = range(10)


@dataclass
class Cursor:
    """The position at which the next batch begins."""

    #: For each priority class the lane (consumer, tenant) that was served last.
    lanes: dict[int, tuple[str, str]] = field(default_factory=dict)
    #: The number of rows that the last batch read, leased or not.
    looked: int = 0
    #: Whether most of them were waiting for their turn, so that the next batch reads more.
    deep: bool = False
    #: Seconds until a row held up by an open transaction should be checked again.
    held: float | None = None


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


class Dispatch:
    """The statement that selects and leases rows. It is slow to plan, so a cheap index probe runs first."""

    def __init__(self, inbox: Table, order: Order, locks: KeyLocks, pauses: Pauses) -> None:
        self.inbox, self.order, self.locks, self.pauses = inbox, order, locks, pauses
        # The strongest lock first: upgrading it later would deadlock with a migration that waits in between.
        self._is_due = text(f"""
        SET LOCAL enable_seqscan = off;
        LOCK TABLE {inbox.fullname} IN ROW EXCLUSIVE MODE;
        SELECT EXISTS (SELECT 1 FROM {inbox.fullname} i WHERE i.service = :service AND {qualify("i", DUE)} <= now())
        """)
        names = [column.name for column in inbox.c if column.name != "expires_at"]
        # One variant per schema revision: older ones lack `order_places` or `pauses`.
        self._sql = {
            (blocks, pauses): text(self._statement(names, blocks, pauses))
            for blocks, pauses in ((False, False), (True, False), (True, True))
        }

    def _statement(self, names: list[str], blocks: bool, pauses: bool) -> str:
        inbox, order = self.inbox.fullname, self.order
        paused = self.pauses.of_service() if pauses else "SELECT '' AS what, '' AS name, NULL AS rate WHERE false"
        due, tenant = qualify("i", DUE), "coalesce(i.tenant, '')"
        lane = f"(i.consumer, {tenant})"
        of_class = f"i.service = :service AND {qualify('i', PRIORITY_CLASS)}"
        next_lane = f"SELECT i.consumer, {tenant} AS tenant, {due} AS due"
        by_lane = f"ORDER BY i.consumer, {tenant}, {due} LIMIT 1"
        return f"""
        {self.locks.snapshot(":service")}
        WITH RECURSIVE lanes AS (
            SELECT s.ord, s.class, s.consumer AS first_consumer, s.tenant AS first_tenant, s.consumer, s.tenant,
                CAST(NULL AS timestamptz) AS due, false AS again, 0 AS n
            FROM json_to_recordset(CAST(:classes AS json)) AS s(ord int, class int, consumer text, tenant text)
            UNION ALL
            SELECT l.ord, l.class, l.first_consumer, l.first_tenant, x.consumer, x.tenant, x.due, x.again, l.n + 1
            FROM lanes l CROSS JOIN LATERAL (
                ({next_lane}, l.again FROM {inbox} i
                 WHERE {of_class} = l.class AND {lane} > (l.consumer, l.tenant)
                   AND (NOT l.again OR {lane} <= (l.first_consumer, l.first_tenant)) {by_lane})
                UNION ALL
                ({next_lane}, true FROM {inbox} i
                 WHERE NOT l.again AND {of_class} = l.class
                   AND {lane} <= (l.first_consumer, l.first_tenant) {by_lane})
                LIMIT 1
            ) x WHERE l.n < :lanes
        ), open_lanes AS (
            SELECT l.*, greatest(1, ceil(:look / CAST(count(*) OVER (PARTITION BY l.ord) AS numeric)))::int AS share
            FROM lanes l WHERE l.n > 0 AND l.due <= now()
        ), rooms AS MATERIALIZED (
            SELECT c.consumer, c.most - (
                SELECT count(*) FROM (
                    SELECT 1 FROM {inbox} i WHERE i.service = :service AND i.consumer = c.consumer
                      AND i.leased_until IS NOT NULL AND i.relay_error IS NULL AND i.leased_until > now() LIMIT c.most
                ) f) AS room
            FROM (
                SELECT o.consumer, coalesce(k.most, :default) AS most
                FROM (SELECT DISTINCT consumer FROM open_lanes WHERE :capped) o
                LEFT JOIN json_to_recordset(CAST(:caps AS json)) AS k(consumer text, most int) USING (consumer)
            ) c WHERE c.most IS NOT NULL
        ), due AS MATERIALIZED (
            SELECT r.*, o.ord, o.n, o.class, o.tenant AS lane_tenant, o.room
            FROM (
                SELECT l.*, m.room FROM open_lanes l LEFT JOIN rooms m USING (consumer) ORDER BY l.ord, l.n
            ) o CROSS JOIN LATERAL (
                SELECT i.id, i.service, i.consumer, i.job_id, i.ordering_key, i.sequence, i.created_at, i.available_at,
                    i.task, i.queue, i.tenant, i.relay_error
                FROM {inbox} i
                WHERE {of_class} = o.class AND i.consumer = o.consumer AND {tenant} = o.tenant AND {due} <= now()
                ORDER BY {due} LIMIT greatest(0, least(o.share, o.room)) FOR UPDATE OF i SKIP LOCKED
            ) r LIMIT :look
        ), seen_locks AS MATERIALIZED (
            SELECT unnest(current_setting('harness.seen_locks')::bigint[]) AS number
        ), pauses AS MATERIALIZED ({paused}), judged AS MATERIALIZED (
            SELECT d.*, CASE
                WHEN EXISTS (
                    SELECT 1 FROM pauses p WHERE {self.pauses.match("p", "d")}
                      AND (p.rate IS NULL OR d.relay_error IS DISTINCT FROM '{RELEASED}')
                ) AND {order.is_claim("d")} IS NOT TRUE THEN 'paused'
                WHEN d.sequence IS NULL THEN 'go'
                WHEN NOT ({order.is_first("d", blocks)} AND {order.is_free("d")})
                THEN CASE WHEN {order.is_claim("d")} THEN 'go' ELSE 'back' END
                WHEN {self.locks.is_held("d")} THEN 'held'
                ELSE 'go' END AS turn
            FROM due d
        ), chosen AS (
            SELECT j.*, row_number() OVER (PARTITION BY j.turn ORDER BY j.ord, j.n, j.available_at) AS nth,
                row_number() OVER (PARTITION BY j.turn, j.consumer ORDER BY j.ord, j.n, j.available_at) AS of_consumer
            FROM judged j
        )
        UPDATE {inbox} AS i SET
            leased_until = CASE c.turn
                WHEN 'go' THEN clock_timestamp()
                    + least(:lease * power(2, least(i.dispatches, 30)), :longest) * interval '1 second'
                WHEN 'held' THEN now() + least({LONGEST_HOLD}, greatest(0.02,
                    extract(epoch FROM now() - greatest(c.created_at, c.available_at)) / 4)) * interval '1 second'
                ELSE now() + {SET_ASIDE} * (0.75 + random() / 2) * interval '1 second' END,
            relay_error = CASE c.turn WHEN 'back' THEN '{WAITS_ITS_TURN}' WHEN 'held' THEN '{HELD_BY_TRANSACTION}'
                WHEN 'paused' THEN '{PAUSED}' END,
            dispatches = i.dispatches + CASE WHEN c.turn = 'go' THEN 1 ELSE 0 END,
            -- Only the first dispatch of a generation counts as a delivery: an expired lease does not prove a start.
            deliveries = i.deliveries
                + CASE WHEN c.turn = 'go' THEN least(1, greatest(0, 1 - i.dispatches)) ELSE 0 END
        FROM chosen c
        WHERE i.id = c.id AND (c.turn <> 'go' OR (c.nth <= :limit AND (c.room IS NULL OR c.of_consumer <= c.room)))
        RETURNING {", ".join(f"i.{name}" for name in names)}, c.turn, c.ord, c.n, c.class, c.lane_tenant,
            extract(epoch FROM i.leased_until - now()) AS again
        """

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
        lanes: int = 1000,
    ) -> list[Any]:
        """Lease up to `limit` due rows of a service, and return them in publishing order.

        Reads at most `lanes` lanes of each priority class, beginning after the one that was served last.
        """
        if not session.scalar(self._is_due, {"service": service}):
            cursor.looked, cursor.deep, cursor.held = 0, False, None
            return []
        if caps and not self._lock_caps(session, service):
            # Another relay is counting what is in flight: leave the limited consumers to it.
            caps = Caps(dict.fromkeys(caps.of, 0), None if caps.default is None else 0)
        look = limit * DEEP if cursor.deep else limit
        starts = []
        for rank, priority in enumerate(reversed(PRIORITY_CLASSES) if highest_first else PRIORITY_CLASSES):
            consumer, tenant = cursor.lanes.get(priority, ("", ""))
            starts.append({"ord": rank, "class": priority, "consumer": consumer, "tenant": tenant})
        _keep_planner_memory(session)
        places = self.order.has_places(session)
        found = session.execute(
            self._sql[places, places and self.pauses.exists(session)],
            {
                "classes": json.dumps(starts),
                "caps": json.dumps([{"consumer": consumer, "most": most} for consumer, most in caps.of.items()]),
                "default": caps.default,
                "capped": bool(caps),
                "service": service,
                "limit": limit,
                "look": look,
                "lanes": lanes,
                "lease": lease,
                "longest": longest,
            },
        ).all()
        cursor.looked = len(found)
        for row in sorted(found, key=lambda row: row.n):
            cursor.lanes[row._mapping["class"]] = (row.consumer, row.lane_tenant)
        sent = [row for row in found if row.turn == "go"]
        cursor.deep = len(found) >= look and len(sent) < limit / 2
        cursor.held = min((float(row.again) for row in found if row.turn == "held"), default=None)
        return sorted(sent, key=lambda row: (row.ord, row.available_at, row.id))

    def _lock_caps(self, session: Session, service: str) -> bool:
        """Try to lock the service's in-flight counts for this transaction."""
        name = f"{self.inbox.fullname}:caps:{service}"
        query = text("SELECT pg_try_advisory_xact_lock(hashtextextended(:name, 0))")
        return bool(session.scalar(query, {"name": name}))


def _keep_planner_memory(session: Session) -> None:
    """Stop the server process from returning the planner's memory to the system after every lease.

    Mapping it again takes hundreds of page faults. glibc raises its trim threshold once a large block has been freed.
    """
    info = session.connection().info
    if "harness_keeps_memory" not in info:
        session.execute(text("SELECT octet_length(repeat(repeat('x', 2000), 1000))"))
        info["harness_keeps_memory"] = True
