"""The transaction-level advisory locks behind a job's `lock=` option and the other names that jobs hold."""

import hashlib
import math
from typing import NamedTuple

from sqlalchemy.exc import DBAPIError

from harness.db.dbapi.direct import DirectSql
from harness.db.errors import is_lock_timeout

_TRY = "SELECT pg_try_advisory_xact_lock(%(key)s), current_setting('transaction_isolation')"
#: Waits for the lock `key` for `wait` milliseconds, or with 0 indefinitely.
TAKE_LOCK = (
    "WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout) "
    "SELECT set_config('lock_timeout', %(wait)s, true), "
    "pg_advisory_xact_lock(%(key)s), set_config('lock_timeout', timeout, true) FROM own"
)
#: Nobody else can see the fence of a lock's holder, so it also takes a shared lock on the hashes of a `LockLabel`.
_TRY_LABELLED = """SELECT CASE WHEN pg_try_advisory_xact_lock(%(key)s)
    THEN pg_try_advisory_xact_lock_shared(hashtext(%(name)s), hashtext(%(job_id)s)) IS NOT NULL ELSE false END,
    current_setting('transaction_isolation')"""
#: A query for the hashes `name` and `job_id` of every label in this database.
LABELS = """SELECT CAST(classid AS int) AS name, CAST(objid AS int) AS job_id FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock'
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"""


class LockLabel(NamedTuple):
    """Says which job holds a lock. `name` is the service and the name of the lock's lease, joined by a slash."""

    name: str
    job_id: str


class Tried(NamedTuple):
    """Whether a lock was free, and the isolation level of the transaction that asked for it."""

    taken: bool
    isolation: str


def get_lock_number(name: str) -> int:
    """Return the number of a name's lock. Workers of other releases must get the same one."""
    return int.from_bytes(hashlib.sha256(name.encode(errors="surrogatepass")).digest()[:8], signed=True)


def try_lock(sql: DirectSql, name: str, label: LockLabel | None = None) -> Tried:
    """Lock `name` until the transaction ends, if it is free."""
    if label is not None:
        return Tried(*sql.first_row(_TRY_LABELLED, {"key": get_lock_number(name), **label._asdict()}))
    return Tried(*sql.first_row(_TRY, {"key": get_lock_number(name)}))


def take_lock(sql: DirectSql, name: str, timeout: float) -> bool:
    """Lock `name` until the transaction ends, waiting at most `timeout` seconds (0: indefinitely).

    Returns False after a timeout, which aborts the transaction.
    """
    try:
        sql.first_row(TAKE_LOCK, {"key": get_lock_number(name), "wait": str(math.ceil(timeout * 1000))})
    except DBAPIError as error:
        if is_lock_timeout(error):
            return False
        raise
    return True
