"""Fill the harness's tables with millions of rows from many services."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.servers import Sql
from tests.rigs.dead_letters import Place

SERVICE = "'service-' || n % {services}"
#: QUIET has no old fences, BUSY has `Rows.expired` of them; all others have one hour's worth.
QUIET, BUSY = "service-0", "service-1"
#: The service that owns half of the waiting jobs and dead letters.
BIG = "service-7"
#: The retention of fences (`harness_processed_ttl`), in seconds.
WEEK = 604_800


@dataclass(frozen=True)
class Rows:
    """The row counts. Half of the waiting jobs have one of `keys` ordering keys."""

    fences: int
    waiting: int
    dead_letters: int
    expired: int = 100_000
    services: int = 200
    keys: int = 100_000


def fill_jobs(sql: Sql, place: Place, rows: Rows) -> None:
    """Insert due jobs and a month of dead letters. Those of BUSY were closed long ago."""
    service = f"CASE WHEN n % 2 = 0 THEN '{BIG}' ELSE {SERVICE.format(services=rows.services)} END"
    who = {"service": service, "consumer": f"{service} || '/pay'", "tenant": "'tenant-' || n / 200 % 10"}
    place.wait("one")
    _copy(
        sql,
        "inbox",
        rows.waiting,
        **who,
        job_id="'waits-' || n",
        ordering_key=f"CASE WHEN n % 4 > 1 THEN 'key-' || n / 4 % {rows.keys} END",
        sequence="CASE WHEN n % 4 > 1 THEN n END",
    )
    place.dead("one")
    closed = "CASE WHEN n % {services} = 1 THEN {value} ELSE {other} END"
    died = f"now() - interval '30 days' * (1 - n / {rows.dead_letters}::float8)"
    _copy(
        sql,
        "dead_letters",
        rows.dead_letters,
        **who,
        job_id="'dead-' || n",
        payload="jsonb_build_object('args', '[]'::jsonb, 'kwargs', jsonb_build_object('account', n))",
        fingerprint="'f' || n % 1000",
        status=closed.format(services=rows.services, value="'replayed'", other="'pending_review'"),
        resolved_at=closed.format(services=rows.services, value="now() - interval '99 days'", other="NULL"),
        created_at=died,
        updated_at=died,
    )


def fill_fences(sql: Sql, rows: Rows) -> None:
    """Insert a week and an hour of fences, one in fifty kept forever, plus those of the dead letters."""
    service = SERVICE.format(services=rows.services)
    # Mimic the length and time ordering of UUIDv7.
    job_id = "'0' || to_hex(at::bigint) || left(md5(n::text), 24)"
    columns = "job_id, consumer, state, processed_at, digest, remember"
    digest, remember = "decode(repeat('5a', 32), 'hex')", "CASE WHEN n % 49 = 0 THEN 'infinity'::float8 ELSE 0 END"

    def insert() -> None:
        sql.rows(f"""
            INSERT INTO core.processed_jobs ({columns})
            SELECT {job_id}, {service} || '/pay', 'done', to_timestamp(at / 1000), {digest}, {remember}
            FROM (
                SELECT n, {time.time() * 1000} - 1000 * (1 - n / {rows.fences}::float8)
                    * CASE WHEN n % {rows.services} = 0 THEN {WEEK - 3600} ELSE {WEEK + 3600} END AS at
                FROM generate_series(1, {rows.fences}) n
            ) each""")
        sql.rows(f"""
            INSERT INTO core.processed_jobs ({columns})
            SELECT 'old-' || n, '{BUSY}/pay', 'done', now() - interval '8 days' + n * interval '1 ms', {digest}, 0
            FROM generate_series(1, {rows.expired}) n""")
        sql.rows(f"""
            INSERT INTO core.processed_jobs ({columns})
            SELECT job_id, consumer, CASE WHEN resolved_at IS NULL THEN 'dead' ELSE 'done' END, created_at, digest, 0
            FROM core.dead_letters""")

    _bulk(sql, "processed_jobs", insert)


def _copy(sql: Sql, table: str, rows: int, **columns: str) -> None:
    """Replace a table's only row with copies. `columns` are SQL expressions of the copy's number `n`."""
    names = [name for (name,) in sql.rows(
        "SELECT column_name FROM information_schema.columns WHERE table_schema = 'core' AND table_name = %s"
        " AND is_identity = 'NO' AND column_name <> 'id'", table,
    )]  # fmt: skip
    values = ", ".join(columns.get(name, f"one.{name}") for name in names)
    sql.rows(f"CREATE TEMP TABLE one AS SELECT * FROM core.{table} LIMIT 1")
    _bulk(sql, table, lambda: sql.rows(
        f"INSERT INTO core.{table} ({', '.join(names)}) SELECT {values} FROM one, generate_series(1, {rows}) n"
    ))  # fmt: skip
    sql.rows("DROP TABLE one")


def _bulk(sql: Sql, table: str, insert: Callable[[], object]) -> None:
    """Load a table without indexes and triggers, then rebuild the indexes. This is ten times faster."""
    name = f"core.{table}"
    constraints = sql.rows(
        "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint"
        " WHERE conrelid = %s::regclass AND contype IN ('p', 'u')",
        name,
    )
    indexes = sql.rows(
        "SELECT indexrelid::regclass::text, pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = %s::regclass"
        " AND NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid)",
        name,
    )
    sql.rows("BEGIN")
    sql.rows("SET LOCAL session_replication_role = replica")
    sql.rows(f"TRUNCATE {name}")  # in this transaction, so that the rows skip the WAL
    for constraint, _ in constraints:
        sql.rows(f"ALTER TABLE {name} DROP CONSTRAINT {constraint}")
    for index, _ in indexes:
        sql.rows(f"DROP INDEX {index}")
    insert()
    for constraint, definition in constraints:
        sql.rows(f"ALTER TABLE {name} ADD CONSTRAINT {constraint} {definition}")
    for _, definition in indexes:
        sql.rows(definition)
    sql.rows("COMMIT")
    sql.rows(f"VACUUM ANALYZE {name}")
