"""The transaction-level advisory lock behind a job's `lock=` option."""

import hashlib
import math

from sqlalchemy.exc import DBAPIError

from harness.core.errors import UsageError
from harness.db.direct import DirectSql
from harness.db.errors import is_lock_timeout

_TAKE = (
    "WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout) "
    "SELECT current_setting('transaction_isolation'), set_config('lock_timeout', %(wait)s, true), "
    "pg_advisory_xact_lock(%(key)s), set_config('lock_timeout', timeout, true) FROM own"
)


def take_lock(sql: DirectSql, name: str, timeout: float) -> bool:
    """Lock `name` until the transaction ends, waiting at most `timeout` seconds (0: indefinitely).

    Returns False after a timeout, which aborts the transaction. Raises UsageError under REPEATABLE READ.
    """
    key = int.from_bytes(hashlib.sha256(name.encode(errors="surrogatepass")).digest()[:8], signed=True)
    parameters = {"key": key, "wait": str(math.ceil(timeout * 1000))}
    try:
        isolation = sql.first_row(_TAKE, parameters)[0]
    except DBAPIError as error:
        if is_lock_timeout(error):
            return False
        raise
    if isolation == "repeatable read":
        raise UsageError(
            "lock= cannot be used under REPEATABLE READ: the job's snapshot predates the lock, so it would miss the "
            "previous holder's writes. Use READ COMMITTED or SERIALIZABLE."
        )
    return True
