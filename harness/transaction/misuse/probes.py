"""Ask PostgreSQL what a transaction has done. Its locks also show the work of functions, views and driver calls.

Reading `pg_locks` briefly blocks the server's lock manager, so a job that uses one session at a time never needs to.
"""

import secrets
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from harness.db import tripwire
from harness.db.dbapi.batching import open_cursor
from harness.db.dbapi.drivers import unwrap

#: Runs a statement and returns its rows.
Run = Callable[[str], list[Any]]

_WRITE_MODES = ("RowExclusiveLock", "AccessExclusiveLock")
#: The tables that a job writes itself. The application may have one of the same name in another schema.
_IS_HARNESS_TABLE = (
    "c.relname IN ('processed_jobs', 'inbox', 'tripwires', 'holders') "
    "AND EXISTS (SELECT FROM pg_class f WHERE f.relname = 'processed_jobs' AND f.relnamespace = c.relnamespace)"
)
_LOCKS = (
    "SELECT l.locktype, l.mode, (SELECT c.relnamespace::regnamespace::text || '.' || c.relname FROM pg_class c "
    "WHERE c.oid = l.relation AND c.relkind IN ('r', 'p', 'f', 'm') AND c.relpersistence <> 't' "
    "AND (c.relnamespace <> 'pg_catalog'::regnamespace OR c.relname = 'pg_largeobject') "
    f"AND NOT ({_IS_HARNESS_TABLE})) "
    "FROM pg_locks l WHERE l.pid = {} AND l.granted AND l.locktype IN ('relation', 'transactionid')"
)
_SERVER = (
    "SELECT current_database()::text, pg_is_in_recovery(), extract(epoch FROM pg_postmaster_start_time())::text, "
    "has_function_privilege('pg_control_system()', 'EXECUTE')"
)
#: One message, so that no statement of another thread can come between the savepoint and its rollback.
_DRY_RUN = """DO $do_{tag}$ DECLARE error text := ''; changed bigint := 0; BEGIN
    BEGIN
        SET LOCAL lock_timeout = '5ms';
        EXECUTE $sql_{tag}${sql}$sql_{tag}$;
        GET DIAGNOSTICS changed = ROW_COUNT;
        SET LOCAL {tripwire} = 0;
        SET CONSTRAINTS ALL IMMEDIATE;
        RAISE SQLSTATE 'HX000';
    EXCEPTION WHEN SQLSTATE 'HX000' THEN NULL; WHEN OTHERS THEN error := SQLSTATE;
    END;
    PERFORM set_config('harness.outcome', error || '/' || changed, true);
END $do_{tag}$; SELECT current_setting('harness.outcome')"""
_DIGEST = "SELECT coalesce(sum(hashtextextended(ROW(q.*)::text, 0)), 0)::text FROM ({}\n) q"
_servers: WeakKeyDictionary[Any, ServerIdentity] = WeakKeyDictionary()


class Locks(NamedTuple):
    """The locks of a transaction. Tables are named with their schemas, which a replica shares.

    Attributes:
        levels: How many of the transaction and its open savepoints have written or locked a row. If one has, so have
            those around it.
    """

    levels: int = 0
    written: frozenset[str] = frozenset()
    row_locked: frozenset[str] = frozenset()
    read: frozenset[str] = frozenset()


class ServerIdentity(NamedTuple):
    """The identity of a database, whichever host name or pooler leads to it. `cluster` is None if unreadable."""

    database: str
    is_standby: bool
    started: str
    cluster: int | None

    def is_same(self, other: ServerIdentity) -> bool:
        return (self.database, self.started) == (other.database, other.started)

    def follows(self, primary: ServerIdentity) -> bool:
        """Return whether this is the database `primary` or its physical standby."""
        same_cluster = None in (self.cluster, primary.cluster) or self.cluster == primary.cluster
        return self.is_same(primary) or (self.is_standby and same_cluster and self.database == primary.database)


class DryRunResult(NamedTuple):
    """The SQLSTATE of a dry run if it failed, and how many rows it changed or locked."""

    error: str
    rows: int


def read_locks(run: Run, pid: int | None = None) -> Locks:
    """Return the locks of the open transaction, or of that of the server process `pid`."""
    rows = run(_LOCKS.format("pg_backend_pid()" if pid is None else int(pid)))
    tables = [(mode, name) for _, mode, name in rows if name]
    return Locks(
        sum((kind, mode) == ("transactionid", "ExclusiveLock") for kind, mode, _ in rows),
        frozenset(name for mode, name in tables if mode in _WRITE_MODES),
        frozenset(name for mode, name in tables if mode == "RowShareLock"),
        frozenset(name for mode, name in tables if mode in ("AccessShareLock", "RowShareLock")),
    )


def may_read_locks(run: Run) -> bool:
    """Return whether the current role may call `read_locks`."""
    return bool(run("SELECT has_table_privilege('pg_locks', 'SELECT')")[0][0])


def has_transaction_id(run: Run) -> bool:
    """Return whether the open transaction has written or locked a row. This is much cheaper than `read_locks`."""
    return bool(run("SELECT pg_current_xact_id_if_assigned() IS NOT NULL")[0][0])


def dry_run(run: Run, sql: str) -> DryRunResult:
    """Run a statement that changes or locks rows, and undo it. Neither an error nor a lock holds up the transaction."""
    error, rows = run(_DRY_RUN.format(tag=secrets.token_hex(8), sql=sql, tripwire=tripwire.SETTING))[0][0].split("/")
    return DryRunResult(error, int(rows))


def read_digest(raw: Any, sql: str, parameters: Any) -> str | None:
    """Return a digest of a query's rows, in any order. None stands for an error, which has aborted the transaction."""
    with suppress(Exception), closing(open_cursor(raw)) as cursor:  # drivers differ in their errors
        cursor.execute(_DIGEST.format(sql.rstrip("; \n")), parameters)
        return str(cursor.fetchone()[0])
    return None


def identify(run: Run) -> ServerIdentity:
    """Return the identity of the connection's database."""
    database, is_standby, started, may_read_control = run(_SERVER)[0]
    cluster = run("SELECT system_identifier FROM pg_control_system()")[0][0] if may_read_control else None
    return ServerIdentity(database, is_standby, started, cluster)


def identify_once(connection: Any, run: Run) -> ServerIdentity:
    """Like `identify`, but remember the answer for as long as the connection lives."""
    if (driver := unwrap(connection)) not in _servers:
        _servers[driver] = identify(run)
    return _servers[driver]


def read_advisory_locks(run: Run) -> set[str]:
    """Return the application's advisory locks, each as the end of a call: `(1, 2)` or `_shared(3)`."""
    columns = "l.classid::int, l.objid::int, (l.classid::bigint << 32) | l.objid::bigint, l.objsubid, l.mode"
    held = "l.pid = pg_backend_pid() AND l.granted AND l.locktype = 'advisory'"
    held += f" AND (l.classid, l.objsubid) <> ({tripwire.LOCK_CLASS}, 2)"
    return {
        ("_shared" if mode == "ShareLock" else "")
        + (f"('{key}'::bigint)" if keys == 1 else f"('{a}'::int, '{b}'::int)")
        for a, b, key, keys, mode in run(f"SELECT {columns} FROM pg_locks l WHERE {held}")
    }
