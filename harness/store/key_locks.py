"""Advisory locks that reveal which open transactions have enqueued into an ordering key.

Before drawing a job's sequence value, a transaction takes a shared lock. The lock's number combines 23 bits of the
key's hash with an earlier value of the same sequence, `since`. A job waits only for locks on its key whose `since` is
below its own value, so later transactions cannot starve it.

The relay draws a value, reads the locks, then reads the rows, in three statements. Any transaction with a job below
that value either holds its lock by then or has ended. Jobs above it wait for the next poll.
"""

from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.store.ordering import MAX_COUNTED

#: A transaction's share of PostgreSQL's lock table. Beyond it, one lock covers all keys of the service. Migration 0006
#: uses the same bound and lock numbers.
_MAX_LOCKS = "current_setting('max_locks_per_transaction')::int"
#: The mask for `since`. It wraps around, so half of the range counts as lower.
_SINCE = 2**40 - 1
#: Selects the shared advisory locks held in this database.
_LOCKS = """
    FROM pg_locks l WHERE l.locktype = 'advisory' AND l.mode = 'ShareLock' AND l.objsubid = 1 AND l.granted
    AND l.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())"""
_NUMBER = "(l.classid::bigint << 32 | l.objid::bigint)"


class KeyLocks:
    """SQL for taking and inspecting key locks. `sequence` names the sequence that orders jobs."""

    def __init__(self, inbox: str, sequence: str) -> None:
        self.inbox = inbox
        self.sequence = sequence

    def key(self, service: str, ordering_key: str = "''") -> str:
        """Return SQL for a key's lock number, from 1 to 2^23. The default key covers the whole service."""
        hashed = f"hashtextextended('{self.inbox}:' || {service} || '/' || {ordering_key}, 0)"
        return f"(({hashed} >> 41 & 8388607) + 1)"

    def take(self, jobs: str, service: str) -> str:
        """Return CTEs that lock the keys in `jobs.key`. The `locked` CTE yields one row once all are held."""
        every = self.key(service)
        return f"""before AS MATERIALIZED (
                SELECT coalesce(nullif(current_setting('harness.key_locks', true), ''), '{{}}')::bigint[] AS keys
            ), missing AS MATERIALIZED (
                SELECT array_agg(DISTINCT j.key) AS keys FROM {jobs} j, before b
                WHERE j.key IS NOT NULL AND NOT b.keys && ARRAY[j.key, {every}]
            ), locked AS MATERIALIZED (
                -- Rolling back a savepoint releases its locks and also reverts this setting.
                SELECT count(pg_try_advisory_xact_lock_shared(m.key << 40 | (nextval('{self.sequence}') & {_SINCE}))),
                    set_config('harness.key_locks', ((SELECT keys FROM before) || array_agg(m.key))::text, true)
                FROM unnest((
                    SELECT CASE WHEN cardinality(b.keys) + cardinality(n.keys) <= {_MAX_LOCKS} THEN n.keys
                        WHEN n.keys IS NOT NULL THEN ARRAY[{every}] END
                    FROM before b, missing n
                )) AS m(key)
            )"""

    def snapshot(self, service: str, *, always: str = "false") -> str:
        """Return SQL that draws a sequence value and then reads the locks, if the service has ordered jobs.

        The condition `always` skips looking for such jobs, which is slow while an open snapshot keeps deleted rows.
        """
        return f"""
        SELECT set_config('harness.drawn', CASE WHEN {always} OR EXISTS (
            SELECT FROM {self.inbox} i WHERE i.service = {service} AND i.sequence IS NOT NULL
        ) THEN nextval('{self.sequence}') ELSE 0 END::text, true);
        SELECT set_config('harness.seen_locks', CASE WHEN current_setting('harness.drawn') = '0' THEN '{{}}' ELSE (
            SELECT coalesce(array_agg({_NUMBER}), '{{}}')::text {_LOCKS}
        ) END, true);"""

    def is_held(self, row: str) -> str:
        """Return the condition that an open transaction may still commit a job ordered before `row`.

        The statement must follow `snapshot` and define the `seen_locks` CTE.
        """
        # OFFSET 0 makes PostgreSQL compute the keys once per row instead of once per lock.
        return (
            f"({row}.sequence > current_setting('harness.drawn')::bigint OR EXISTS ("
            f"SELECT FROM (SELECT {self.keys(row)} AS keys OFFSET 0) k JOIN seen_locks s "
            f"ON {self.holds('s.number', 'k.keys', row)}))"
        )

    def keys(self, row: str) -> str:
        """Return SQL for the lock numbers that can block `row`: its key's and its service's."""
        return f"ARRAY[{self.key(f'{row}.service', f'{row}.ordering_key')}, {self.key(f'{row}.service')}]"

    @staticmethod
    def holds(number: str, keys: str, row: str) -> str:
        """Return the condition that the holder of lock `number` may commit a job ordered before `row`."""
        # The highest key makes the lock's number negative, so mask each part before comparing it.
        return (
            f"({number} >> 40 & 16777215 = ANY({keys}) "
            f"AND ({row}.sequence - ({number} & {_SINCE}) & {_SINCE}) < {2**39})"
        )

    def held(self, session: Session, service: str, limit: int | None = None) -> list[HeldKey]:
        """Return the keys whose next job waits for an open transaction, longest wait first. Reads one row per key."""
        if not session.scalar(text(f"SELECT EXISTS (SELECT {_LOCKS})")):
            return []
        query = f"""
            WITH locks AS MATERIALIZED (
                SELECT {_NUMBER} AS number, l.pid, l.virtualtransaction AS transaction {_LOCKS}
            ), heads AS MATERIALIZED (
                SELECT DISTINCT ON (i.ordering_key) i.*, {self.keys("i")} AS keys FROM {self.inbox} i
                WHERE i.service = :service AND i.sequence IS NOT NULL ORDER BY i.ordering_key, i.sequence
            )
            SELECT h.ordering_key, h.task, h.job_id, greatest(h.created_at, h.available_at) AS since,
                extract(epoch FROM clock_timestamp() - greatest(h.created_at, h.available_at))::float8 AS waits,
                (SELECT count(*) FROM (
                    SELECT FROM {self.inbox} i WHERE i.service = h.service AND i.ordering_key = h.ordering_key
                    AND i.sequence IS NOT NULL LIMIT {MAX_COUNTED}
                ) w) AS waiting, t.transactions
            FROM heads h CROSS JOIN LATERAL (
                SELECT json_agg(json_build_object(
                    'pid', k.pid, 'prepared', p.gid, 'user', coalesce(a.usename, p.owner),
                    'application_name', a.application_name, 'state', a.state,
                    'open_for', extract(epoch FROM clock_timestamp() - coalesce(a.xact_start, p.prepared)),
                    'query_start', a.query_start
                ) ORDER BY coalesce(a.xact_start, p.prepared)) AS transactions
                FROM (SELECT DISTINCT pid, transaction FROM locks WHERE {self.holds("number", "h.keys", "h")}) k
                LEFT JOIN pg_stat_activity a ON a.pid = k.pid
                LEFT JOIN pg_locks x ON k.pid IS NULL AND x.virtualtransaction = k.transaction
                    AND x.locktype = 'transactionid'
                LEFT JOIN pg_prepared_xacts p ON p.transaction = x.transactionid
                WHERE k.pid IS NOT NULL OR p.gid IS NOT NULL
            ) t WHERE t.transactions IS NOT NULL AND h.available_at <= now()
            ORDER BY since, h.ordering_key LIMIT :limit"""
        rows = session.execute(text(query), {"service": service, "limit": limit}).mappings()
        return [
            HeldKey(**{**row, "transactions": tuple(Transaction(**one) for one in row["transactions"])}) for row in rows
        ]


@dataclass(frozen=True, slots=True)
class Transaction:
    """An open transaction. Fields that this role may not read are None."""

    pid: int | None
    """None for a prepared transaction."""
    prepared: str | None
    user: str | None
    application_name: str | None
    state: str | None
    open_for: float | None
    """Seconds since the transaction began."""
    query_start: str | None
    """The start of its latest statement, in ISO 8601."""

    def __str__(self) -> str:
        who = f"prepared transaction {self.prepared}" if self.pid is None else f"pid {self.pid}"
        about = [who, f"user {self.user}", self.application_name, self.state]
        about += [] if self.open_for is None else [f"open for {self.open_for:.0f} s"]
        about += [] if self.query_start is None else [f"last query started {self.query_start[:19]}"]
        return ", ".join(one for one in about if one)


@dataclass(frozen=True, slots=True)
class HeldKey:
    """An ordering key whose next job, identified by `task` and `job_id`, waits for open transactions."""

    ordering_key: str
    task: str
    job_id: str
    since: datetime
    waits: float
    """Seconds for which that job has waited."""
    waiting: int
    """The number of jobs waiting on the key."""
    transactions: tuple[Transaction, ...]
