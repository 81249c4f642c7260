"""Unique jobs: the key of each unfinished one (`unique_jobs`), and what became of the merged ones (`merged_jobs`).

A job is registered under its key once it is committed in the inbox and has a fence. Merging happens under the key's
advisory lock, which is taken after a job's own fence. It therefore never waits for another job's fence.
"""

import json
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.failures.failure_records import FailureRecord
from harness.schema import capabilities
from harness.schema.relay_error import IN_FLIGHT
from harness.schema.tables import ALL_TENANTS, Tables, Tenants
from harness.store.fence import Key
from harness.store.leases.locks import TAKE_LOCK, get_lock_number

#: The kind of the names that `unique=` builds.
UNIQUE = "unique"
#: Seconds after a key's turn came at which new arrivals stop sending its job to the back of the queue.
OVERDUE_AFTER = 2.0
#: Seconds after its turn for which a job waits for the rest of a burst, at the relays or in other workers.
MAX_DELAY = 30.0
#: The tiebreak of an edited copy of a dead letter. Like a replay, it never displaces another job.
EDITED_TIEBREAK = "edited"
_ALL = "SELECT, INSERT, UPDATE, DELETE"
#: A sender whose clock is ahead must not win every merge.
_SENT_AT = "least(CAST({} AS timestamptz), clock_timestamp())"
_IS_OVERDUE = f"turn_at < now() - interval '{OVERDUE_AFTER} s'"
_IS_LATE = f"turn_at < now() - interval '{MAX_DELAY} s'"
_TURN = "now() + make_interval(secs => %(delay)s)"
_IS_JOB = "consumer = %(consumer)s AND job_id = %(job_id)s"
_OF_KEY = "service = %(service)s AND name = %(name)s"
_IS_PUBLISHED = f"({IN_FLIGHT} AND dispatches > 0)"
#: Each job of a burst runs these long statements, and finding their parameters takes longer than that.
_parse = lru_cache(text)


class Send(NamedTuple):
    """A job and its key. The newest job is the last by `sent_at`, then `tiebreak`, then its inbox row's ID."""

    consumer: str
    job_id: str
    name: str
    sent_at: datetime | None
    tiebreak: str
    expires_at: datetime | None = None


class Registered(NamedTuple):
    """The state of a key when a job is registered under it.

    Attributes:
        is_new: A worker screens it for the first time.
        running: The ID of the job whose run holds the key, unless that is this run.
        is_alone: No other job is registered under the key, or has been merged into this one.
    """

    is_new: bool
    running: str | None
    is_alone: bool


class Line(NamedTuple):
    """The jobs that are merged with each other: those of one key in one queue."""

    service: str
    name: str
    queue: str


class WaitingJob(NamedTuple):
    """A job of a line, with its inbox row locked. Times are in seconds.

    Attributes:
        age: Since its row was created.
        due_in: Until its retry is due, or None unless it is waiting for one.
        lost: Its deliveries that ended without an outcome.
        is_published: The broker or a worker has its message.
        is_overdue, is_late: Its turn came more than `OVERDUE_AFTER`, or `MAX_DELAY`, seconds ago.
        since_first, since_last: Since the first job that it stands in for was registered, and since it was itself.
        has_merged: Another job has been merged into it.
    """

    consumer: str
    job_id: str
    row_id: int
    letter_id: int | None
    priority: int
    attempts: int
    failures: list[FailureRecord]
    age: float
    due_in: float | None
    lost: int
    is_published: bool
    is_overdue: bool
    is_late: bool
    since_first: float
    since_last: float
    has_merged: bool

    @property
    def key(self) -> Key:
        return Key(self.job_id, self.consumer)


class Merged(NamedTuple):
    """A job that never ran. `survivor` stands in for it or, if it was `skipped`, was running when it arrived."""

    job_id: str
    consumer: str
    task: str
    tenant: str | None
    survivor: str
    skipped: bool
    at: datetime

    def __str__(self) -> str:
        return f"skipped: {self.survivor} was running" if self.skipped else f"merged into {self.survivor}"


def _bind_key(service: str, name: str, claim: int) -> dict[str, Any]:
    """Return the parameters that lock a key, so that its jobs can be merged and started, and that find its holder."""
    return {"service": service, "name": name, "claim": claim, "key": get_lock_number(f"{service}/{name}"), "wait": "0"}


class UniqueJobs:
    """Queries on `unique_jobs` and `merged_jobs`."""

    def __init__(self, tables: Tables) -> None:
        self.table = tables.unique_jobs
        self.merged_table = tables.merged_jobs
        self._jobs = tables.unique_jobs.fullname
        self._merged = tables.merged_jobs.fullname
        self._fences = tables.processed_jobs.fullname
        self._inbox = tables.inbox.fullname
        self._holders = tables.holders.fullname
        self._outcomes = tables.job_outcomes
        self._running = f"""SELECT job_id FROM {self._holders}
            WHERE {_OF_KEY} AND generation <> CAST(%(claim)s AS bigint) LIMIT 1"""
        #: The queue of the job `u`.
        self._queue = f"(SELECT queue FROM {self._inbox} WHERE consumer = u.consumer AND job_id = u.job_id)"

    def exists(self, session: Session) -> bool:
        """Return whether this role may read the tables."""
        return capabilities.has(session, self.merged_table, "SELECT")

    def require(self, sql: DirectSql) -> None:
        """Raise MissingMigration unless this role can merge jobs."""
        for table in (self.table, self.merged_table):
            capabilities.require(sql, table, _ALL, feature="unique=")

    # Registering

    def register(
        self, sql: DirectSql, service: str, send: Send, claim: int, turn_in: float | None = None
    ) -> Registered:
        """Take the key's advisory lock, and record the key of a job whose fence the run `claim` holds.

        A message that does not say when it was sent ranks just after the key's jobs that arrived before it. If the job
        is new and alone, and nothing holds its key, its turn comes within `turn_in` seconds.
        """
        latest = f"SELECT max(sent_at) FROM {self._jobs} WHERE {_OF_KEY}"
        sent_at = _SENT_AT.format("%(sent_at)s") if send.sent_at else f"coalesce(({latest}), '-infinity')"
        statement = f"""{TAKE_LOCK}; WITH known AS MATERIALIZED (
                SELECT (SELECT screened FROM {self._jobs} WHERE {_IS_JOB}) IS NOT TRUE AS is_new,
                    ({self._running}) AS running, coalesce(
                        (SELECT true FROM {self._jobs} WHERE {_OF_KEY} AND job_id <> %(job_id)s LIMIT 1),
                        (SELECT true FROM {self._merged} WHERE survivor = %(job_id)s LIMIT 1)
                    ) IS NULL AS is_alone
            ), registered AS (
                INSERT INTO {self._jobs} AS u
                    (consumer, job_id, service, name, sent_at, tiebreak, screened, expires_at, turn_at)
                SELECT %(consumer)s, %(job_id)s, %(service)s, %(name)s, {sent_at}, %(tiebreak)s, true,
                    CAST(%(expires_at)s AS timestamptz),
                    CASE WHEN is_new AND is_alone AND running IS NULL THEN {_TURN} END FROM known
                ON CONFLICT (consumer, job_id) DO UPDATE
                SET name = excluded.name, screened = true, turn_at = least(u.turn_at, excluded.turn_at)
            ) SELECT * FROM known"""
        values = send._asdict() | _bind_key(service, send.name, claim) | {"delay": turn_in}
        return Registered(*sql.first_row(statement, values))

    def register_unsent(self, session: Session, service: str, sends: Sequence[Send], remember: float) -> None:
        """Give inbox rows that no worker has seen a fence and record their keys, except for keys that are overdue."""
        statement = f"""
            WITH sends AS MATERIALIZED (
                SELECT s.*, i.digest FROM json_to_recordset(CAST(:sends AS json))
                    AS s (consumer text, job_id text, name text, sent_at timestamptz, tiebreak text)
                CROSS JOIN LATERAL (
                    SELECT digest, queue FROM {self._inbox} WHERE consumer = s.consumer AND job_id = s.job_id LIMIT 1
                ) i
                WHERE (
                    SELECT 1 FROM {self._jobs} u WHERE service = :service AND name = s.name AND {_IS_OVERDUE}
                      AND {self._queue} = i.queue LIMIT 1
                ) IS NULL
            ), fenced AS (
                INSERT INTO {self._fences} (job_id, consumer, state, digest, remember)
                SELECT job_id, consumer, 'waiting', digest, :remember FROM sends ORDER BY job_id
                ON CONFLICT DO NOTHING RETURNING job_id, consumer
            )
            INSERT INTO {self._jobs} (consumer, job_id, service, name, sent_at, tiebreak)
            SELECT consumer, job_id, :service, name, {_SENT_AT.format("sent_at")}, tiebreak
            FROM sends JOIN fenced USING (job_id, consumer) ON CONFLICT DO NOTHING"""
        encoded = json.dumps([send._asdict() for send in sends], default=datetime.isoformat)
        session.execute(text(statement), {"service": service, "sends": encoded, "remember": remember})

    def find_crowded(self, session: Session, service: str, names: Collection[str]) -> list[Line]:
        """Return the lines of these keys that have more than one job."""
        query = f"""SELECT service, name, {self._queue} FROM {self._jobs} u
            WHERE service = :service AND name = ANY(:names) GROUP BY 1, 2, 3 HAVING count({self._queue}) > 1"""
        return [Line(*row) for row in session.execute(text(query), {"service": service, "names": [*names]})]

    def find_unchanged(self, session: Session, row_ids: Collection[int]) -> set[int]:
        """Return those of the new inbox rows that have been neither merged nor rescheduled."""
        query = f"SELECT id FROM {self._inbox} WHERE id = ANY(CAST(:ids AS bigint[])) AND generation = 0"
        return set(session.scalars(text(query), {"ids": [*row_ids]}))

    def may_have_more(self, session: Session, key: Key, tenant: str | None) -> bool:
        """Return whether due jobs of this task, tenant and queue, stored before the job's turn, may have its key.

        Their key is not known yet, or a relay has registered it since the caller's merge. Only the newest rows are
        read, and a job whose turn came `MAX_DELAY` seconds ago no longer asks.
        """
        query = f"""SELECT true FROM {self._jobs} u CROSS JOIN LATERAL (
                SELECT * FROM (
                    SELECT job_id, tenant, queue, generation, relay_error, created_at, available_at FROM {self._inbox}
                    WHERE consumer = :consumer ORDER BY job_id DESC LIMIT 2000
                ) i WHERE generation = 0 AND relay_error IS NULL AND tenant IS NOT DISTINCT FROM :tenant
                  AND queue = {self._queue} AND greatest(created_at, available_at) <= least(u.turn_at, now())
                  AND job_id <> :job_id AND (
                    (SELECT name FROM {self._jobs} WHERE consumer = :consumer AND job_id = i.job_id) <> u.name
                  ) IS NOT TRUE LIMIT 1
            ) unknown WHERE u.consumer = :consumer AND u.job_id = :job_id
              AND (u.{_IS_LATE}) IS NOT TRUE"""
        return bool(session.scalar(_parse(query), key._asdict() | {"tenant": tenant}))

    def set_turn(self, sql: DirectSql, line: Line, delay: float | None) -> None:
        """Let the line's turn come within `delay` seconds, or with None withdraw it, because the key is held."""
        turn = "NULL" if delay is None else _TURN
        changes = "turn_at IS NOT NULL" if delay is None else f"(turn_at IS NULL OR turn_at > {turn})"
        statement = f"""UPDATE {self._jobs} u SET turn_at = {turn}
            WHERE {_OF_KEY} AND {changes} AND {self._queue} = %(queue)s RETURNING 1"""
        sql.first_row(statement, line._asdict() | {"delay": delay})

    def build_start(self) -> str:
        """Return the UPDATE that ends the wait of a job. It stays registered, so that its retry can be merged.

        Its parameters are the fields of a `Key`.
        """
        return f"UPDATE {self._jobs} SET first_at = NULL, turn_at = NULL WHERE {_IS_JOB}"

    def build_forget(self) -> str:
        """Return the statement that deletes a job's key. Its parameters are the fields of a `Key`."""
        return f"DELETE FROM {self._jobs} WHERE {_IS_JOB} RETURNING 1"

    def get_expiry(self, session: Session, key: Key, own: datetime) -> datetime | None:
        """Return the latest expiry of a job and those merged into it, or None if one of them has none."""
        query = f"SELECT expires_at FROM {self._jobs} WHERE consumer = :consumer AND job_id = :job_id"
        row = session.execute(text(query), key._asdict()).first()
        return own if row is None else row.expires_at and max(own, row.expires_at)

    def find_running(self, sql: DirectSql, service: str, name: str, claim: int) -> str | None:
        """Take the key's advisory lock, and return the ID of the job that holds it, unless the run `claim` does."""
        found = sql.first_row(f"{TAKE_LOCK}; {self._running}", _bind_key(service, name, claim))
        return None if found is None else str(found[0])

    # Merging

    def lock_waiting(self, session: Session, line: Line) -> tuple[list[WaitingJob], bool]:
        """Lock the line's waiting jobs. Return them, replays and then the oldest first, and whether that is all.

        The caller has the key's advisory lock. A job that holds the key is not waiting, even between two checkpoints.
        Nor is one that was cancelled during a run that crashed: its next delivery writes the dead letter.
        """
        of_job = "WHERE consumer = u.consumer AND job_id = u.job_id"
        cancellation = "NULL"
        if capabilities.has(session, self._outcomes, "SELECT"):
            cancellation = f"(SELECT cancellation FROM {self._outcomes.fullname} {of_job})"
        fences = f"""
            SELECT u.job_id, (
                SELECT true FROM {self._fences} {of_job} AND state = 'waiting' FOR UPDATE SKIP LOCKED
            ) AS is_locked
            FROM {self._jobs} u WHERE service = :service AND name = :name AND {self._queue} = :queue
              AND (SELECT state FROM {self._fences} {of_job}) = 'waiting' AND {cancellation} IS NULL
              AND NOT EXISTS (SELECT FROM {self._holders} {of_job} AND name = u.name)"""
        found = session.execute(_parse(fences), line._asdict()).all()
        rows = f"""
            SELECT u.consumer, u.job_id, i.id, i.letter_id, i.priority, i.attempts, i.failures,
                extract(epoch FROM now() - i.created_at)::float8 AS age,
                CASE WHEN i.leased_until IS NULL AND i.available_at > now() AND i.failures <> '[]'
                    THEN extract(epoch FROM i.available_at - now())::float8 END AS due_in,
                i.deliveries - {_IS_PUBLISHED}::int AS lost, {_IS_PUBLISHED} AS is_published,
                {_IS_OVERDUE} IS TRUE AS is_overdue, {_IS_LATE} IS TRUE AS is_late,
                extract(epoch FROM now() - coalesce(u.first_at, now()))::float8 AS since_first,
                extract(epoch FROM now() - u.registered_at)::float8 AS since_last,
                (SELECT true FROM {self._merged} WHERE survivor = u.job_id LIMIT 1) IS TRUE AS has_merged
            FROM {self._jobs} u CROSS JOIN LATERAL (SELECT * FROM {self._inbox} {of_job} FOR UPDATE) i
            WHERE u.service = :service AND u.name = :name AND u.job_id = ANY(:ids)
            ORDER BY i.letter_id IS NULL AND u.tiebreak <> '{EDITED_TIEBREAK}',
                u.sent_at, u.tiebreak COLLATE "C", i.id"""
        locked = [row.job_id for row in found if row.is_locked]
        waiting = session.execute(_parse(rows), line._asdict() | {"ids": locked}).all() if locked else ()
        return [WaitingJob(*row) for row in waiting], len(locked) == len(found)

    def merge(self, session: Session, survivor: WaitingJob, job_ids: Sequence[str]) -> None:
        """End locked jobs in favour of `survivor`, and store its `attempts`, `failures` and `lost` deliveries.

        It takes over their oldest arrival time and their latest expiry. It loses its checkpoint: the work before that
        may not have seen what the merged jobs were sent for.
        """
        statement = f"""
            WITH {self._end_jobs()}, restarted AS (
                UPDATE {self._fences} SET result = NULL WHERE consumer = :consumer AND job_id = :survivor
            ), waited AS (
                UPDATE {self._jobs} SET first_at = least(first_at, (SELECT min(first_at) FROM unregistered)),
                    turn_at = least(turn_at, (SELECT min(turn_at) FROM unregistered)),
                    expires_at = (SELECT CASE WHEN count(at) = count(*) THEN max(at) END FROM (
                        SELECT expires_at FROM unregistered UNION ALL SELECT {self._jobs}.expires_at
                    ) AS expiries (at))
                WHERE consumer = :consumer AND job_id = :survivor
            )
            UPDATE {self._inbox} SET created_at = least(created_at, (SELECT min(created_at) FROM removed)),
                attempts = :attempts, failures = CAST(:failures AS jsonb), deliveries = :lost + {_IS_PUBLISHED}::int
            WHERE consumer = :consumer AND job_id = :survivor"""
        values = {"consumer": survivor.consumer, "survivor": survivor.job_id, "ids": [*job_ids], "skipped": False}
        values |= {"attempts": survivor.attempts, "failures": json.dumps(survivor.failures), "lost": survivor.lost}
        session.execute(_parse(statement), values)

    def skip(self, session: Session, key: Key, running: str) -> None:
        """End a locked job that arrived while the job `running` held its key."""
        values = {"consumer": key.consumer, "survivor": running, "ids": [key.job_id], "skipped": True}
        session.execute(text(f"WITH {self._end_jobs()} SELECT"), values)

    def _end_jobs(self) -> str:
        """Return the common table expressions that mark the jobs `:ids` as done and record why."""
        chosen = "WHERE consumer = :consumer AND job_id = ANY(:ids)"
        return f"""removed AS (
                DELETE FROM {self._inbox} {chosen} RETURNING service, consumer, job_id, task, tenant, created_at
            ), unregistered AS (
                DELETE FROM {self._jobs} {chosen} RETURNING first_at, turn_at, expires_at
            ), fenced AS (
                UPDATE {self._fences} SET state = 'done', processed_at = now(), result = NULL {chosen}
            ), recorded AS (
                INSERT INTO {self._merged} (job_id, consumer, service, task, tenant, survivor, skipped)
                SELECT job_id, consumer, service, task, tenant, :survivor, :skipped FROM removed
                ON CONFLICT (job_id, consumer) DO UPDATE
                SET survivor = excluded.survivor, skipped = excluded.skipped, merged_at = now()
            )"""

    # Reading

    def find_merged(
        self, session: Session, service: str, job_ids: Sequence[str], tenants: Tenants = ALL_TENANTS
    ) -> list[Merged]:
        """Return those of the jobs that were merged or skipped, each with its latest survivor."""
        if not self.exists(session):
            return []
        query = f"""
            SELECT m.job_id, m.consumer, m.task, m.tenant, last.survivor, last.skipped, m.merged_at
            FROM {self._merged} m CROSS JOIN LATERAL (
                WITH RECURSIVE chain AS (
                    SELECT m.survivor, m.skipped, m.merged_at, 0 AS depth
                    UNION ALL
                    SELECT n.*, c.depth + 1 FROM chain c CROSS JOIN LATERAL (
                        SELECT survivor, skipped, merged_at FROM {self._merged}
                        WHERE job_id = c.survivor AND consumer = m.consumer LIMIT 1
                    ) n WHERE NOT c.skipped AND n.survivor <> m.job_id AND c.depth < 1000000
                ) SELECT survivor, skipped FROM chain ORDER BY depth DESC LIMIT 1
            ) last WHERE m.job_id = ANY(:ids) AND m.service = :service {tenants.sql("m.tenant")}"""
        values = {"service": service, "ids": [*job_ids], **tenants.parameters}
        return [Merged(*row) for row in session.execute(text(query), values)]

    def find_survivors(self, session: Session, job_ids: Sequence[str]) -> set[str]:
        """Return those of these IDs into which a job of any consumer was merged."""
        query = f"SELECT DISTINCT survivor FROM {self._merged} WHERE survivor = ANY(:ids) AND NOT skipped"
        return set(session.scalars(text(query), {"ids": [*job_ids]}))

    def list_merged_into(self, session: Session, key: Key) -> list[str]:
        """Return the IDs of all jobs that a job stands in for."""
        query = f"""
            WITH RECURSIVE found AS (
                SELECT CAST(:job_id AS text) AS job_id
                UNION
                SELECT m.job_id FROM found CROSS JOIN LATERAL (
                    SELECT job_id FROM {self._merged}
                    WHERE survivor = found.job_id AND consumer = :consumer AND NOT skipped OFFSET 0
                ) m
            ) SELECT job_id FROM found WHERE job_id <> :job_id"""
        return list(session.scalars(text(query), key._asdict()))

    def count_recent(self, session: Session, service: str, age: timedelta) -> Sequence[Row[Any]]:
        """Count the `jobs` merged within `age`, by `consumer` and `skipped`."""
        query = f"""SELECT consumer, skipped, count(*) AS jobs FROM {self._merged}
            WHERE service = :service AND merged_at > now() - :age GROUP BY consumer, skipped"""
        return session.execute(text(query), {"service": service, "age": age}).all()

    def prune(
        self, session: Session, service: str, ttl: timedelta, limit: int, since: datetime | None = None
    ) -> tuple[int, datetime | None]:
        """Delete up to `limit` old records of merges, and as many keys of jobs that have left the inbox.

        A record stays as long as its fence, which alone would say that the job has run. Return the larger of the two
        numbers, and the value of `since` with which to continue.
        """
        statement = f"""
            WITH merges AS (
                DELETE FROM {self._merged} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self._merged} m WHERE service = :service AND merged_at < now() - :ttl
                      AND merged_at >= CAST(:since AS timestamptz)
                      AND (SELECT 1 FROM {self._fences} WHERE consumer = m.consumer AND job_id = m.job_id) IS NULL
                    ORDER BY merged_at LIMIT :limit FOR UPDATE SKIP LOCKED
                )) RETURNING merged_at
            ), keys AS (
                DELETE FROM {self._jobs} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self._jobs} u WHERE service = :service
                      AND (SELECT 1 FROM {self._inbox} WHERE consumer = u.consumer AND job_id = u.job_id) IS NULL
                    LIMIT :limit FOR UPDATE SKIP LOCKED
                )) RETURNING 1
            ) SELECT greatest(count(*), (SELECT count(*) FROM keys)), max(merged_at) FROM merges"""
        values = {"service": service, "ttl": ttl, "limit": limit, "since": since or "-infinity"}
        count, last = session.execute(text(statement), values).one()
        return count, last or since
