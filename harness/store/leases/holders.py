"""Leases: the names that running jobs hold, such as a lock or a concurrency slot.

A row belongs to one run of a job, identified by its generation, so releasing twice is harmless. A name is held while
its row exists. Only `expire` acts on `expires_at`, so that its caller can let workers renew after an outage.

A job's transaction pins its rows with a weak row lock. They cannot expire while it is open, even if it occupies the
pooler's last connection so that nothing can renew them.
"""

import hashlib
import string
from collections.abc import Collection
from typing import Any, NamedTuple

from sqlalchemy import Table, exists, select, text
from sqlalchemy.orm import Session

from harness.core.text import bounded
from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.tables import LEASE_FUNCTIONS

#: The name that a job holds to show that it is running. Any number of jobs can hold it. With a capacity of 0, the
#: lease does not affect the job's claim.
RUN = "run"
#: The kind of the names that `lock=` builds.
LOCK = "lock"
#: The kind of the names that nobody holds, because jobs wait for the clock.
RATE = "rate"
#: The kind of the names of concurrency slots.
SLOT = "limit"
#: The prefixes of the names that jobs wait for because of a limit.
LINES = (f"{SLOT}:", f"{RATE}:")
#: Seconds after its lease at which a running job's inbox row becomes due, even if no relay expires leases.
CLAIM_MARGIN = 600.0


_MAX_KEY_BYTES = 400
_COLUMNS = "generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at"
#: The end of a lease that starts now.
_EXPIRY = "clock_timestamp() + make_interval(secs => CAST(%(lease)s AS float8))"
#: The inbox row `i` belongs to the run of the holder `h`.
_IS_CLAIMED = "i.consumer = h.consumer AND i.job_id = h.job_id AND i.generation = h.generation"


class Holder(NamedTuple):
    """One run of a job. `lease` is the number of seconds for which its rows last without a renewal."""

    generation: int
    service: str
    consumer: str
    job_id: str
    task: str
    tenant: str | None
    worker: str
    lease: float


def is_shortened(key: str) -> bool:
    """Return whether a key is in the form that `build_name` gives to a long one."""
    stored, _, digest = key.rpartition("#")
    return len(digest) == 32 and set(digest) <= set(string.hexdigits) and bounded(stored, _MAX_KEY_BYTES) == stored


def build_name(kind: str, key: str) -> str:
    """Return the name of a resource. A key that is too long to index, or not printable, ends in its hash."""
    stored = bounded(key, _MAX_KEY_BYTES)
    if stored != key:
        stored += "#" + hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()[:32]
    return f"{kind}:{stored}"


class Holders:
    """Queries on `holders`."""

    def __init__(self, table: Table, inbox: Table) -> None:
        self.table = table
        self._inbox = inbox.fullname
        rows = f"SELECT name FROM {table.fullname} WHERE generation = CAST(%(run)s AS bigint) FOR KEY SHARE"
        #: The query of `pin`. Its parameter `run` is the generation.
        self.pin_query = f"SELECT array_agg(name) FROM ({rows}) pinned"

    def _build_insert(self, name: str = "%(name)s", capacity: int = 1) -> str:
        """Return the statement that inserts one row. Its other parameters are the fields of a `Holder`."""
        return f"""INSERT INTO {self.table.fullname} ({_COLUMNS}) SELECT CAST(%(generation)s AS bigint), {name},
            %(service)s, %(consumer)s, %(job_id)s, %(task)s, %(tenant)s, %(worker)s, {capacity}, {_EXPIRY}"""

    def is_available(self, sql: Session | DirectSql) -> bool:
        """Return whether this role may use the table."""
        return capabilities.has(sql, self.table, "SELECT, INSERT, UPDATE, DELETE", per_job=True)

    def require(self, sql: Session | DirectSql, feature: str) -> None:
        """Raise MissingMigration unless `is_available` and this role may call the functions."""
        capabilities.require(sql, self.table, "SELECT, INSERT, UPDATE, DELETE", feature=feature)
        for name in LEASE_FUNCTIONS:
            capabilities.require(sql, f"{self.table.schema}.{name}()", "EXECUTE", feature=feature)

    def add(self, sql: DirectSql, holder: Holder, name: str = RUN) -> None:
        """Hold a name without counting its holders. It is `RUN`, or the caller has exclusive access to it."""
        sql.first_row(f"{self._build_insert()} ON CONFLICT DO NOTHING RETURNING 1", holder._asdict() | {"name": name})

    def add_if_room(self, sql: DirectSql, holder: Holder, name: str) -> bool:
        """Hold a name unless another run does. The caller must have the name's advisory lock."""
        return sql.first_row(self.build_insert_if_room("true"), holder._asdict() | {"name": name}) is not None

    def build_insert_if_room(self, condition: str) -> str:
        """Return the statement of `add_if_room`, with a further condition."""
        others = f"""SELECT count(*) FROM {self.table.fullname}
            WHERE service = %(service)s AND name = %(name)s AND generation <> %(generation)s"""
        return f"""{self._build_insert()} WHERE {condition} AND ({others}) = 0
            ON CONFLICT (generation, name) DO UPDATE SET expires_at = excluded.expires_at RETURNING 1"""

    def pin(self, sql: DirectSql, generation: int) -> set[str]:
        """Keep a run's leases from expiring until the transaction ends. Return the names that it still holds."""
        return set(sql.first_row(self.pin_query, {"run": generation})[0] or ())

    def build_pin(self, generation: int) -> str:
        """Return the statement of `pin`, without parameters."""
        return self.pin_query % {"run": f"{generation:d}"}

    def build_supersede(self) -> str:
        """Return the statement that holds `RUN` for a `Holder` without a claim, in place of the job's other runs.

        Such a run has died or not yet begun its transaction. It starts again when it finds that it cannot `pin` it.
        The transaction must have the job's fence.
        """
        others = f"""DELETE FROM {self.table.fullname} WHERE job_id = %(job_id)s AND consumer = %(consumer)s
            AND name = '{RUN}' AND generation <> CAST(%(generation)s AS bigint)"""
        insert = self._build_insert(f"'{RUN}'", capacity=0)
        return f"WITH others AS ({others}) {insert} ON CONFLICT DO NOTHING"

    def build_early_release(self) -> str:
        """Return a statement that deletes the `RUN` lease of `run` in the job's transaction, and has a row if it did.

        It leaves a lease that is being renewed. Above READ COMMITTED, any renewal since the snapshot would fail it.
        """
        return f"""DELETE FROM {self.table.fullname} WHERE ctid = (
                SELECT ctid FROM {self.table.fullname} WHERE generation = CAST(%(run)s AS bigint) AND name = '{RUN}'
                AND current_setting('transaction_isolation') = 'read committed' FOR UPDATE SKIP LOCKED
            ) RETURNING 1"""

    def is_held(self, sql: DirectSql, holder: Holder, name: str) -> bool:
        """Return whether another run holds a name."""
        query = f"""SELECT 1 FROM {self.table.fullname} WHERE service = %(service)s AND name = %(name)s
            AND generation <> CAST(%(generation)s AS bigint) LIMIT 1"""
        return sql.first_row(query, holder._asdict() | {"name": name}) is not None

    def list_jobs(
        self, session: Session, service: str, names: Collection[str], most: int
    ) -> dict[str, tuple[str, ...]]:
        """Return the IDs of the `most` jobs that have held each of these names for the longest."""
        query = f"""SELECT name, (array_agg(job_id ORDER BY acquired_at, job_id))[1:{most:d}] FROM {self.table.fullname}
            WHERE service = :service AND name = ANY(:names) GROUP BY name"""
        rows = session.execute(text(query), {"service": service, "names": [*names]}) if names else ()
        return {name: tuple(job_ids) for name, job_ids in rows}

    def is_alive(self, session: Session, generation: int, name: str | None = None) -> bool:
        """Return whether a run still holds `name`, or by default anything."""
        named = [] if name is None else [self.table.c.name == name]
        return bool(session.scalar(select(exists().where(self.table.c.generation == generation, *named))))

    def release(self, sql: DirectSql, generation: int, name: str | None = None) -> dict[str, int]:
        """Delete the rows of a run, or one of them. Return the capacity of each name that others may wait for."""
        statement = f"""WITH released AS (
                DELETE FROM {self.table.fullname} WHERE generation = %(generation)s
                AND name = coalesce(%(name)s, name) RETURNING name, capacity
            ) SELECT json_object_agg(name, capacity) FROM released WHERE name <> '{RUN}'"""
        return dict(sql.first_row(statement, {"generation": generation, "name": name})[0] or {})

    def renew(self, sql: DirectSql, generations: Collection[int], lease: float) -> None:
        """Extend the leases of these runs, and postpone the inbox rows of those that have a claim. Never blocks."""
        margin = f"interval '{CLAIM_MARGIN} s'"
        statement = f"""WITH renewed AS (
                UPDATE {self.table.fullname} SET expires_at = {_EXPIRY} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self.table.fullname} WHERE generation = ANY(%(generations)s::bigint[])
                    FOR NO KEY UPDATE SKIP LOCKED
                )) RETURNING generation, name, consumer, job_id, capacity
            ), postponed AS (
                UPDATE {self._inbox} SET available_at = {_EXPIRY} + {margin}, leased_until = {_EXPIRY} + {margin},
                    dispatches = 0, relay_error = NULL
                WHERE id = ANY(ARRAY({self._claimed_rows("renewed")}))
            ) SELECT 1"""
        sql.first_row(statement, {"generations": list(generations), "lease": lease})

    def expire(self, sql: DirectSql, service: str, grace: float, limit: int) -> int:
        """Delete up to `limit` expired rows, make the jobs of expired claims due, and return the number deleted.

        Nothing expires within `grace` seconds of the server's start. Never blocks: a pinned row is left for later,
        and so is a claim whose inbox row is locked, perhaps by the frozen run itself.
        """
        row_of_run = f"SELECT 1 FROM {self._inbox} i WHERE {_IS_CLAIMED}"
        is_free = f"({row_of_run} FOR UPDATE SKIP LOCKED) IS NOT DISTINCT FROM ({row_of_run})"
        statement = f"""WITH expired AS (
                DELETE FROM {self.table.fullname} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self.table.fullname} h WHERE service = %(service)s AND expires_at < now()
                    AND (name <> '{RUN}' OR capacity = 0 OR {is_free})
                    AND pg_postmaster_start_time() < now() - make_interval(secs => %(grace)s)
                    ORDER BY expires_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED
                )) RETURNING generation, name, consumer, job_id, capacity
            ), due AS (
                UPDATE {self._inbox} SET available_at = now(), leased_until = NULL
                WHERE id = ANY(ARRAY({self._claimed_rows("expired")}))
            ) SELECT count(*) FROM expired"""
        row: Any = sql.first_row(statement, {"service": service, "grace": grace, "limit": limit})
        return int(row[0])

    def _claimed_rows(self, holders: str) -> str:
        """Return a query that locks the inbox rows claimed by the runs in the relation `holders`."""
        return f"""SELECT claimed.id FROM {holders} h CROSS JOIN LATERAL (
                SELECT id FROM {self._inbox} i WHERE {_IS_CLAIMED} FOR UPDATE SKIP LOCKED
            ) claimed WHERE h.name = '{RUN}' AND h.capacity > 0"""
