"""SQL for the rows that workers lease themselves, with `broker="harness://"`.

A feed is one consumer's supply of rows. It marks them with a random token, and keeps a heartbeat under that token in
`feeds`. A running job locks its row, so the heartbeat, and not the row's lease, shows that the worker is alive.
"""

import hashlib
import json
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.relay.ownership import Senders, build_claims, build_senders
from harness.schema import capabilities
from harness.schema.relay_error import IN_FLIGHT, IS_RELEASED, UNDO_DISPATCH
from harness.schema.tables import DUE, WITH_OUTBOX, Tables, outbox_service
from harness.store.monitoring.cooldowns import build_pages_read
from harness.store.monitoring.shared_counts import SharedCounts

#: Seconds for which a remote control message or an event is kept.
BROADCAST_TTL = 60
#: A claim is in flight too, but it has no dispatches, and a lease of its own in `holders`.
_IS_HELD = f"{IN_FLIGHT} AND dispatches > 0"
_SERVER_STARTED = "extract(epoch FROM pg_postmaster_start_time())::float8"
_OUTBOX = outbox_service("")
#: Matches the rows that a worker could lease now.
_IS_READY = f"""{DUE} <= now() AND coalesce({IS_RELEASED}, true)
    AND (lease_token IS NULL OR NOT ({_IS_HELD}))"""


@dataclass(frozen=True, slots=True, eq=False)
class Lease:
    """A row that a feed holds. Its ID alone is not enough, because a failover can reissue it."""

    id: int
    job_id: str
    generation: int
    #: Whether it is in the outbox, and so is deleted by its acknowledgement. A job deletes its own row.
    is_message: bool


class Deletion(NamedTuple):
    """The transaction that has deleted a row, and the epoch times at which its server and the transaction began."""

    xid: int
    server_started: float
    began: float


class Fate(Enum):
    """The possible ends of a `Deletion`."""

    committed = auto()
    rolled_back = auto()
    open = auto()
    unknown = auto()


class Rotation(NamedTuple):
    """A feed's rank among the live feeds that have the same queues, their number, and the database's epoch time."""

    rank: int
    feeds: int
    clock: float


class QueueDepth(NamedTuple):
    """A queue's number of ready rows, and the seconds for which the oldest has been due."""

    depth: int
    oldest: float


class Feeds:
    """The statements for feeds and for the rows that they hold."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._inbox = tables.inbox.fullname
        self._feeds = tables.feeds.fullname
        self.senders = Senders(tables)
        self._served = self._select_served("SELECT DISTINCT unnest(CAST(%(services)s AS text[])) AS name")
        served_now = self._select_served(build_senders(tables))
        owners = f"SELECT unnest(ARRAY[name, name || '{_OUTBOX}']) FROM ({served_now}) served"
        self._is_in_queue = f"service = ANY(ARRAY({owners})) AND queue = %(queue)s"

    def _select_served(self, services: str) -> str:
        """Return a query for the pairs of a service and a queue whose rows the workers of `%(service)s` take."""
        return f"""
            SELECT name, queue FROM ({services}) services, unnest(CAST(%(queues)s AS text[])) queue
            WHERE name = %(service)s OR NOT {build_claims(self._tables, "name", "queue")}"""

    def is_available(self, session: Session | DirectSql) -> bool:
        """Return whether the schema has these tables, and the role may use them."""
        tables = (self._tables.feeds, self._tables.broadcasts)
        return all(capabilities.has(session, each, "SELECT, INSERT, UPDATE, DELETE", per_job=True) for each in tables)

    def send_heartbeat(
        self, sql: DirectSql, service: str, token: int, queues: Collection[str], known: Collection[str]
    ) -> tuple[dict[str, frozenset[int]], Rotation]:
        """Show that a feed is alive. Return the hashes of its queues for each service that it serves, and its rank.

        The hashes are those of lanes. A service counts if it is `known`, or has any rows.
        """
        upsert = f"""
            WITH seen AS (
                INSERT INTO {self._feeds} (service, token, queues) VALUES (%(service)s, %(token)s, %(queues)s)
                ON CONFLICT (service, token) DO UPDATE SET seen_at = now(), queues = excluded.queues
            ) SELECT ARRAY(SELECT ARRAY[name, hashtext(queue)::text] FROM ({self._served}) served),
                count(*) FILTER (WHERE token < %(token)s), count(*) + 1, extract(epoch FROM clock_timestamp())::float8
            FROM {self._feeds}
            WHERE service = %(service)s AND token <> %(token)s AND queues = %(queues)s AND isfinite(seen_at)"""
        services = [service, *known, *self.senders.find(sql)]
        values = {"service": service, "token": token, "queues": sorted(queues), "services": services}
        served, *rotation = sql.first_row(upsert, values)
        hashes = {name: frozenset(int(number) for other, number in served if other == name) for name, _ in served}
        return hashes, Rotation(*rotation)

    def lease_messages(self, session: Session, token: int, row_ids: list[int], seconds: float) -> None:
        """Lease outbox rows that this transaction has locked."""
        lease = f"""
            UPDATE {self._inbox} SET leased_until = now() + :seconds * interval '1 s', relay_error = NULL,
                dispatches = dispatches + 1, lease_token = :token WHERE id = ANY(:ids)"""
        session.execute(text(lease), {"token": token, "ids": row_ids, "seconds": seconds})

    def renew(self, session: Session, token: int, leases: Collection[Lease], seconds: float) -> None:
        """Make leases last for at least `seconds` more."""
        until = f"greatest(leased_until, now() + {seconds:f} * interval '1 s')"
        self._update(session, token, leases, f"leased_until = {until}")

    def release(self, session: Session, token: int, leases: Collection[Lease], *, was_delivered: bool) -> None:
        """Make rows due again. Unless one `was_delivered`, its dispatch is not counted."""
        changes = "leased_until = now()" if was_delivered else f"leased_until = NULL, {UNDO_DISPATCH}"
        self._update(session, token, leases, f"{changes}, lease_token = NULL")

    def release_forgotten(self, sql: DirectSql, token: int, held: Collection[Lease]) -> int:
        """Make the rows due again that have a feed's token although it does not hold them. Return the pages read.

        A lease may have been committed without a reply, or a failover may have undone an acknowledgement.
        """
        pages = build_pages_read(self._tables)
        release = f"""
            WITH released AS (
                UPDATE {self._inbox} SET leased_until = now(), lease_token = NULL WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._inbox} WHERE {_IS_HELD} AND lease_token = %(token)s AND (id, job_id) NOT IN (
                        SELECT * FROM json_to_recordset(CAST(%(leases)s AS json)) l (id bigint, job_id text)
                    ) FOR UPDATE SKIP LOCKED
                )) RETURNING id
            ) SELECT {pages}, (SELECT count(*) FROM released), {pages}"""
        before, _, after = sql.first_row(release, _bind(token, held))
        return int(after - before)

    def delete(self, session: Session, token: int, leases: Collection[Lease]) -> dict[Lease, Deletion]:
        """Delete acknowledged messages. Return the leases that were still this feed's, one for each row."""
        if not leases:
            return {}
        delete = f"""DELETE FROM {self._inbox} WHERE id = ANY({self._select_held()}) RETURNING id, job_id,
            pg_current_xact_id()::text::bigint, {_SERVER_STARTED}, extract(epoch FROM now())::float8"""
        by_row = {(lease.id, lease.job_id): lease for lease in leases}
        rows = session.execute(text(delete), _bind(token, leases))
        return {by_row[row_id, job_id]: Deletion(*deletion) for row_id, job_id, *deletion in rows}

    def find_fate(self, session: Session, token: int, lease: Lease, deletion: Deletion) -> Fate:
        """Return what became of a deletion whose COMMIT was not confirmed."""
        # A failover or a crash can reissue a transaction's ID. Recovery from a crash resets the statistics.
        # The update makes this transaction wait for a synchronous standby, which then has the deletion too.
        query = f"""
            WITH seen AS (UPDATE {self._feeds} SET queues = queues WHERE token = :token)
            SELECT CASE WHEN {_SERVER_STARTED} = :server_started
                    AND extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time()) < :began
                THEN pg_xact_status(CAST(CAST(:xid AS text) AS xid8)) END,
                EXISTS (SELECT FROM {self._inbox} WHERE id = :id AND job_id = :job_id)"""
        values = deletion._asdict() | {"token": token, "id": lease.id, "job_id": lease.job_id}
        status, exists = session.execute(text(query), values).one()
        known = {"committed": Fate.committed, "aborted": Fate.rolled_back, "in progress": Fate.open}
        return known.get(status, Fate.rolled_back if exists else Fate.unknown)

    def _update(self, session: Session, token: int, leases: Collection[Lease], changes: str) -> None:
        if leases:
            held = self._select_held("SKIP LOCKED")  # the row of a running job
            session.execute(text(f"UPDATE {self._inbox} SET {changes} WHERE id = ANY({held})"), _bind(token, leases))

    def _select_held(self, wait: str = "") -> str:
        # The IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
        return f"""ARRAY(
            SELECT held.id FROM json_to_recordset(CAST(:leases AS json)) l (id bigint, job_id text, generation bigint),
            LATERAL (
                SELECT id FROM {self._inbox} WHERE id = l.id
                AND (job_id = l.job_id AND generation = l.generation AND lease_token = :token AND {_IS_HELD}) IS TRUE
                FOR UPDATE {wait}
            ) held)"""

    def is_held(self, session: Session, row_id: int) -> bool:
        """Lock an outbox row, and return whether a worker has received its message."""
        query = f"SELECT {_IS_HELD} AND leased_until > now() FROM {self._inbox} WHERE id = :id FOR UPDATE"
        return bool(session.scalar(text(query), {"id": row_id}))

    def end(self, session: Session, service: str, token: int) -> None:
        """Mark a feed as dead, so that the next `recover` frees any row that it could not release."""
        end = f"UPDATE {self._feeds} SET seen_at = '-infinity' WHERE service = :service AND token = :token"
        session.execute(text(end), {"service": service, "token": token})

    def recover(self, session: Session, service: str, timeout: float) -> int:
        """Free the rows of the feeds that have been silent for `timeout` seconds, and return their number.

        A feed is forgotten once it holds nothing. Old broadcasts are deleted too, also those of other services,
        which may have no worker to do so.
        """
        held = f"{self._inbox} WHERE {_IS_HELD} AND lease_token = dead.token"
        broadcasts = self._tables.broadcasts.fullname
        recover = f"""
            WITH dead AS MATERIALIZED (
                SELECT token FROM {self._feeds}
                WHERE service = :service AND seen_at < now() - :timeout * interval '1 s' FOR UPDATE SKIP LOCKED
            ), forgotten AS (
                DELETE FROM {self._feeds} WHERE service = :service
                AND token IN (SELECT token FROM dead WHERE (SELECT id FROM {held} LIMIT 1) IS NULL)
            ), pruned AS (
                DELETE FROM {broadcasts} WHERE id = ANY(ARRAY(
                    SELECT id FROM {broadcasts}
                    WHERE sent_at < now() - interval '{BROADCAST_TTL} s' FOR UPDATE SKIP LOCKED
                ))
            )
            UPDATE {self._inbox} SET leased_until = now(), lease_token = NULL
            WHERE id = ANY(ARRAY(SELECT lost.id FROM dead, LATERAL (SELECT id FROM {held} FOR UPDATE SKIP LOCKED) lost))
            RETURNING id"""
        return len(session.execute(text(recover), {"service": service, "timeout": timeout}).all())

    def measure(self, sql: DirectSql, service: str, queue: str) -> QueueDepth:
        """Return the backlog that the workers of `service` have in a queue."""
        query = f"""SELECT count(*), coalesce(extract(epoch FROM now() - min({DUE})), 0)::float8 FROM {self._inbox}
            WHERE {self._is_in_queue} AND {_IS_READY}"""
        return QueueDepth(*sql.first_row(query, {"service": service, "queue": queue, "queues": [queue]}))

    def count_rows(self, session: Session, service: str, queue: str) -> int:
        """Count the rows that the workers of `service` will take from a queue, whatever they wait for."""
        query = f"SELECT count(*) FROM {self._inbox} WHERE {self._is_in_queue}"
        values = {"service": service, "queue": queue, "queues": [queue]}
        return int(DirectSql.of(session).first_row(query, values)[0])

    def measure_all(self, session: Session, service: str, queues: Collection[str]) -> dict[str, QueueDepth]:
        """Like `measure`, for several queues in one scan. The count of a large backlog is shared, and may be older."""
        services = [service, *self.senders.find(DirectSql.of(session))]
        values = {"service": service, "queues": sorted(queues), "services": services}
        served = {(name, queue) for name, queue in session.connection().exec_driver_sql(self._served, values)}
        owners = sorted({name for name, _ in served})

        def select_ready(limit: int | None) -> str:
            newest = f"ORDER BY {DUE} DESC LIMIT {limit}" if limit else ""
            return f"""SELECT name, ready.* FROM unnest(CAST(:owners AS text[])) name,
                unnest(ARRAY[name, name || '{_OUTBOX}']) owner,
                LATERAL (SELECT queue, {DUE} FROM {self._inbox} WHERE service = owner AND {_IS_READY} {newest}) ready"""

        name = f"ready {hashlib.sha256(ascii(owners).encode()).hexdigest()[:16]}"
        groups = SharedCounts(self._tables).count(session, name, select_ready, {"service": service, "owners": owners})
        depths = dict.fromkeys(queues, QueueDepth(0, 0.0))
        for owner, queue, rows, oldest in groups:
            if (owner, queue) in served:
                depths[queue] = QueueDepth(depths[queue].depth + rows, max(depths[queue].oldest, oldest))
        return depths

    def purge(self, session: Session, service: str, queue: str) -> int:
        """Delete what a broker would hold of a queue, and return its size. A job that has begun or waited stays."""
        fences = self._tables.processed_jobs.fullname
        purge = f"""
            WITH purged AS (
                DELETE FROM {self._inbox} WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._inbox} i WHERE {WITH_OUTBOX} AND queue = :queue AND {_IS_READY}
                    AND generation = 0 AND letter_id IS NULL
                    AND NOT EXISTS (SELECT FROM {fences} f WHERE f.job_id = i.job_id AND f.consumer = i.consumer)
                    FOR UPDATE SKIP LOCKED
                )) RETURNING 1
            ) SELECT count(*) FROM purged"""
        return int(session.execute(text(purge), {"service": service, "queue": queue}).scalar_one())


def _bind(token: int, leases: Collection[Lease]) -> dict[str, object]:
    rows = [{"id": lease.id, "job_id": lease.job_id, "generation": lease.generation} for lease in leases]
    return {"token": token, "leases": json.dumps(rows)}
