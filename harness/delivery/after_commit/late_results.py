"""Keep a second delivery from taking a result for lost while the first one is still working on it.

After `job.commit()` the fence is done, but its result stays empty until the handler returns. Meanwhile the handler's
transaction has a suffix on its `application_name`, which ends with its process. An advisory lock would take a query,
and so fix the transaction's snapshot and isolation level before the handler has chosen them.
"""

import math
import time
from contextlib import suppress

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from harness.db.errors import INSUFFICIENT_PRIVILEGE, sqlstate
from harness.delivery.context import Context
from harness.delivery.waits import HEAD_START
from harness.outcomes.outcome import Duplicate
from harness.store.fence import Key
from harness.store.leases.locks import get_lock_number
from harness.transaction.transaction import JobTransaction

#: Seconds between two looks at the announcement and the fence.
_POLL = 0.1
#: PostgreSQL truncates an `application_name` to this many characters, which are ASCII.
_LONGEST_NAME = 63
_IS_ANNOUNCED = text(
    "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE :pattern)"
)


def announce_result(transaction: JobTransaction, key: Key) -> None:
    """Say, until this transaction ends, that the job's result is still to come."""
    transaction.begin()
    [(name,)] = transaction.execute(text("SHOW application_name"))
    suffix = _build_suffix(key)
    announced = name[: _LONGEST_NAME - len(suffix)] + suffix
    escaped = "".join(f"\\x{ord(each):02x}" for each in announced)  # SET takes no parameters
    transaction.execute(text(f"SET LOCAL application_name = E'{escaped}'"))


def wait_for_result(context: Context, duplicate: Duplicate, time_limit: float | None) -> Duplicate | None:
    """Return the duplicate with the newest result, or None if the handler is still running.

    There is no announcement for a moment after the commit, and again until the result is stored. So that counts only
    once the result has stayed empty for a while, which is well within `time_limit` seconds.
    """
    key = context.delivery.key
    patience = min(HEAD_START, context.timeouts.fence_wait, (time_limit or math.inf) / 4)
    for _ in range(max(round(patience / _POLL), 1)):
        if _is_announced(context, key):
            return None
        with context.begin("read_late_result") as session:
            fence = context.store.fence.get(session, key)
        if fence is not None and fence.result:
            return Duplicate(fence.result, fence.at)
        with suppress(Exception):  # a soft time limit only ends the pause
            time.sleep(_POLL)
    return duplicate


def _is_announced(context: Context, key: Key) -> bool:
    try:
        with context.begin("read_late_result") as session:
            return bool(session.scalar(_IS_ANNOUNCED, {"pattern": f"%{_build_suffix(key)}"}))
    except DBAPIError as error:
        if sqlstate(error) == INSUFFICIENT_PRIVILEGE:  # the server hides its sessions
            return False
        raise


def _build_suffix(key: Key) -> str:
    digest = get_lock_number("\0".join(("result", *key))) % 2**48
    return f" #{digest:012x}"
