"""SQL for a job's progress and outcome row, and for reading its status.

`job_progress` is written before the job's transaction, beside it and with its outcome. `job_outcomes` is written in
that transaction, and also holds the job's cancellation (see `harness.store.running.stop_requests`).
"""

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.outcomes.status import Progress
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.enqueue import Statement
from harness.store.fence import Key
from harness.store.leases.holders import Holder, Holders
from harness.store.pruning import BATCH, PruneRun
from harness.store.running.stop_requests import JOB, JobColumns, StopRequest, StopRequests, to_request

log = logging.getLogger("harness")

_PRIVILEGES = "SELECT, INSERT, UPDATE, DELETE"
#: Makes a transaction give way to any other, and skip the wait for the WAL flush.
_BEST_EFFORT = "SELECT set_config('lock_timeout', '1s', true), set_config('synchronous_commit', 'off', true)"
#: The columns that a `JobStatus` needs besides the job's state. They are passed to `Classifier.read`.
STATUS_COLUMNS = """f.result AS fence_result, i.task AS row_task, i.tenant AS row_tenant, i.attempts AS row_attempts,
    i.letter_id AS replay_of, i.failures -> -1 ->> 'error_type' AS row_error_type,
    i.failures -> -1 ->> 'message' AS row_error,
    d.id AS letter_id, d.task AS letter_task, d.tenant AS letter_tenant, d.status AS letter_status,
    d.reason AS letter_reason, d.attempts AS letter_attempts, d.error_type, d.error_message,
    p.task AS run_task, p.tenant AS run_tenant, p.worker, p.binding AS run_is_binding, p.attempt, p.started_at,
    p.attempted_at, p.done AS progress_done, p.total AS progress_total, p.message AS progress_message,
    o.task AS outcome_task, o.tenant AS outcome_tenant, o.done AS has_result, o.result, o.cancellation, o.binding"""


class Start(NamedTuple):
    """A run's start: the job's pending cancellation, and the progress row that it replaced, as JSON."""

    request: StopRequest | None
    replaced: str | None


class Finish(NamedTuple):
    """A run's end: whether its result was stored, which a cancellation prevents, and its lease was released."""

    is_stored: bool
    is_released: bool


class Statuses(StopRequests):
    """Statements on `job_progress` and `job_outcomes`."""

    def __init__(self, tables: Tables) -> None:
        super().__init__(tables)
        self._holders = Holders(tables.holders, tables.inbox)

    def require(self, session: Session | DirectSql, feature: str = "status=True") -> None:
        """Raise MissingMigration unless the current role may write to the tables."""
        capabilities.require(session, self._tables.job_outcomes, _PRIVILEGES, feature=feature)

    def start(self, sql: DirectSql, run: Holder, *, binding: bool, takes_lease: bool, is_durable: bool = True) -> Start:
        """Record that a run has started, and forget an earlier one's progress. It may take its `RUN` lease too.

        Unless the start `is_durable`, the transaction's commit does not wait for the disk.
        """
        durability = "" if is_durable else ", set_config('synchronous_commit', 'off', true)"
        lease = f"{self._holders.build_supersede()}; " if takes_lease else ""
        attempt = f"coalesce((SELECT attempts FROM {self._tables.inbox.fullname} WHERE {JOB}), 0) + 1"
        row = sql.first_row(
            f"{lease}WITH started AS (INSERT INTO {self._progress} ({self._columns}, run, worker, binding, attempt) "
            f"VALUES ({self._values}, %(generation)s, %(worker)s, %(binding)s, {attempt}) "
            "ON CONFLICT (job_id, consumer) DO UPDATE SET run = excluded.run, worker = excluded.worker, "
            "binding = excluded.binding, attempt = excluded.attempt, attempted_at = now(), tenant = excluded.tenant, "
            "done = NULL, total = NULL, message = NULL) "
            f"SELECT request.*, (SELECT to_json(p)::text FROM {self._progress} p WHERE {JOB}){durability} "
            f"FROM (SELECT) one LEFT JOIN ({self._get_request}) request ON true",
            run._asdict() | {"binding": binding},
        )
        return Start(to_request(row), row[2])

    def undo_start(self, sql: DirectSql, key: Key, run: int, start: Start) -> None:
        """Restore the progress row that a run replaced, unless another run has started since."""
        sql.first_row(
            f"WITH undone AS (DELETE FROM {self._progress} WHERE {JOB} AND run = %(run)s RETURNING 1) "
            f"INSERT INTO {self._progress} SELECT replaced.* FROM undone, "
            f"json_populate_record(NULL::{self._progress}, %(replaced)s) replaced WHERE replaced.run IS NOT NULL "
            "RETURNING 1",
            key._asdict() | {"run": run, "replaced": start.replaced},
        )

    def report(self, sql: DirectSql, key: Key, run: int, progress: Progress) -> StopRequest | None:
        """Store a run's progress, unless a later run has started. Return the job's pending cancellation, if any."""
        row = sql.first_row(
            f"{_BEST_EFFORT}; WITH reported AS (UPDATE {self._progress} "
            f"SET done = %(done)s, total = %(total)s, message = %(message)s WHERE {JOB} AND run = %(run)s) "
            + self._get_request,
            key._asdict() | progress._asdict() | {"run": run},
        )
        return to_request(row)

    def report_last(self, sql: DirectSql, key: Key, run: int, progress: Progress) -> bool:
        """Store a run's progress in the transaction of its outcome. Never blocks, and returns whether it did."""
        row = f"SELECT ctid FROM {self._progress} WHERE {JOB} AND run = CAST(%(run)s AS bigint) FOR UPDATE SKIP LOCKED"
        statement = (
            f"UPDATE {self._progress} SET done = %(done)s, total = %(total)s, message = %(message)s "
            f"WHERE ctid = ({row}) RETURNING 1"
        )
        return sql.first_row(statement, key._asdict() | progress._asdict() | {"run": run}) is not None

    def finish(
        self, sql: DirectSql, owner: JobColumns, result: bytes | None, *, unless_cancelled: bool, run: int | None = None
    ) -> Finish:
        """Lock the outcome row and store the result. Also try to release the `RUN` lease of `run`."""
        release = "SELECT WHERE false" if run is None else self._holders.build_early_release()
        condition = "WHERE o.cancellation IS NULL " if unless_cancelled else ""
        statement = (
            f"WITH stored AS (INSERT INTO {self._outcomes} AS o ({self._columns}, done, result, updated_at) "
            f"VALUES ({self._values}, true, %(result)s, clock_timestamp()) "
            "ON CONFLICT (job_id, consumer) DO UPDATE SET done = true, "
            "result = excluded.result, tenant = excluded.tenant, cancellation = NULL, binding = false, "
            f"updated_at = excluded.updated_at {condition}RETURNING 1), released AS ({release}) "
            "SELECT EXISTS (SELECT FROM stored), EXISTS (SELECT FROM released)"
        )
        return Finish(*sql.first_row(statement, owner._asdict() | {"result": result, "run": run}))

    def read_message(self, key: Key, letter_id: int | None) -> Statement:
        """Read a job's message and its `failures`, as JSON text, from its inbox row or else from a dead letter."""
        columns = "body, content_type, content_encoding, headers, properties, queue, CAST(failures AS text) AS failures"
        query = text(
            f"SELECT 1 AS rank, {columns} FROM {self._tables.inbox.fullname} "
            "WHERE consumer = :consumer AND job_id = :job_id "
            f"UNION ALL SELECT 2, {columns} FROM {self._tables.dead_letters.fullname} WHERE id = :letter_id ORDER BY 1"
        )
        return Statement(query, key._asdict() | {"letter_id": letter_id})

    def probe_fences(self, session: Session, job_id: str, consumers: Sequence[str]) -> None:
        """Wait for the job's uncommitted fences, which no query can see. The transaction must be rolled back."""
        insert = text(
            f"INSERT INTO {self._tables.processed_jobs.fullname} (job_id, consumer, state) "
            "SELECT :job_id, unnest(CAST(:consumers AS text[])), 'waiting' ON CONFLICT DO NOTHING"
        )
        session.execute(insert, {"job_id": job_id, "consumers": list(consumers)})

    def prune(self, session: Session, service: str, ttl: timedelta, limit: int) -> int:
        """Delete up to `limit` rows of each table whose job ended over `ttl` ago. Return the larger count."""
        t = self._tables
        same = "x.job_id = s.job_id AND x.consumer = s.consumer"
        unneeded = (
            f"(SELECT 1 FROM {t.inbox.fullname} x WHERE {same}) IS NULL "
            f"AND (SELECT 1 FROM {t.dead_letters.fullname} x WHERE {same} AND x.resolved_at IS NULL) IS NULL "
            f"AND (SELECT 1 FROM {t.processed_jobs.fullname} x WHERE {same} AND x.processed_at > now() - :ttl) IS NULL"
        )
        counts = []
        for table, column in ((self._progress, "started_at"), (self._outcomes, "updated_at")):
            statement = text(
                f"WITH gone AS (DELETE FROM {table} WHERE ctid = ANY(ARRAY(SELECT s.ctid FROM {table} s "
                f"WHERE s.service = :service AND s.{column} < now() - :ttl AND {unneeded} "
                "LIMIT :limit FOR UPDATE OF s SKIP LOCKED)) RETURNING 1) SELECT count(*) FROM gone"
            )
            counts.append(int(session.scalar(statement, {"service": service, "ttl": ttl, "limit": limit})))
        return max(counts)


def prune_statuses(run: PruneRun) -> None:
    """Prune the progress and results of jobs that ended long ago."""
    statuses = run.store.get(Statuses)
    deleted = BATCH
    try:
        while deleted == BATCH:
            with run.database.begin("prune_statuses") as session:
                run.store.fence.set_lock_timeout(session, 5000)
                is_available = statuses.is_available(session)
                deleted = statuses.prune(session, run.service, run.processed_ttl, BATCH) if is_available else 0
    except DBAPIError as error:
        log.error("prune: cannot delete old progress and results: %s", error)
        run.counts["failed"] += 1
