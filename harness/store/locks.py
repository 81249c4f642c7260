"""The transaction-level advisory locks behind a job's `lock=` option and the other names that jobs hold."""

import hashlib
import math
from typing import NamedTuple

from sqlalchemy.exc import DBAPIError

from harness.db.direct import DirectSql
from harness.db.errors import is_lock_timeout

_TRY = "SELECT pg_try_advisory_xact_lock(%(key)s), current_setting('transaction_isolation')"
_TAKE = (
    "WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout) "
    "SELECT set_config('lock_timeout', %(wait)s, true), "
    "pg_advisory_xact_lock(%(key)s), set_config('lock_timeout', timeout, true) FROM own"
)


class Tried(NamedTuple):
    """Whether a lock was free, and the isolation level of the transaction that asked for it."""

    taken: bool
    isolation: str


def get_lock_number(name: str) -> int:
    """Return the number of a name's lock. Workers of other releases must get the same one."""
    return int.from_bytes(hashlib.sha256(name.encode(errors="surrogatepass")).digest()[:8], signed=True)


def try_lock(sql: DirectSql, name: str) -> Tried:
    """Lock `name` until the transaction ends, if it is free."""
    return Tried(*sql.first_row(_TRY, {"key": get_lock_number(name)}))


def take_lock(sql: DirectSql, name: str, timeout: float) -> bool:
    """Lock `name` until the transaction ends, waiting at most `timeout` seconds (0: indefinitely).

    Returns False after a timeout, which aborts the transaction.
    """
    try:
        sql.first_row(_TAKE, {"key": get_lock_number(name), "wait": str(math.ceil(timeout * 1000))})
    except DBAPIError as error:
        if is_lock_timeout(error):
            return False
        raise
    return True
