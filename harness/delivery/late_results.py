"""Keep a second delivery from taking a result for lost while the first one is still working on it.

After `job.commit()` the fence is done, but its result stays empty until the handler returns. Meanwhile the handler's
transaction holds an advisory lock, which ends with its process.
"""

import math
import time
from contextlib import suppress

from harness.core.outcome import Duplicate
from harness.db.direct import DirectSql
from harness.delivery.context import Context
from harness.delivery.waits import HEAD_START
from harness.store.fence import Key
from harness.store.locks import is_locked, take_lock

#: Seconds between two looks at the lock and the fence.
_POLL = 0.1


def announce_result(sql: DirectSql, key: Key) -> None:
    """Say, until this transaction ends, that the job's result is still to come."""
    take_lock(sql, _name_lock(key), 0)  # another delivery holds it only while it looks


def wait_for_result(context: Context, duplicate: Duplicate, time_limit: float | None) -> Duplicate | None:
    """Return the duplicate with the newest result, or None if the handler is still running.

    The lock is free for a moment after the commit, and again until the result is stored. So a free lock counts only
    once the result has stayed empty for a while, which is well within `time_limit` seconds.
    """
    key = context.delivery.key
    patience = min(HEAD_START, context.timeouts.fence_wait, (time_limit or math.inf) / 4)
    for _ in range(max(round(patience / _POLL), 1)):
        with context.begin("read_late_result") as session:
            if is_locked(DirectSql.of(session), _name_lock(key)):
                return None
            fence = context.store.fence.get(session, key)
        if fence is not None and fence.result:
            return Duplicate(fence.result, fence.at)
        with suppress(Exception):  # a soft time limit only ends the pause
            time.sleep(_POLL)
    return duplicate


def _name_lock(key: Key) -> str:
    return "\0".join(("result", *key))
