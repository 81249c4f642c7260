"""Worker module (`-I`) with the ordered job, which records the state it sees when it starts.

ORDER_FAULT disables the ordering check in the relay (`relay`), in the worker (`copy`) or in `both`.
"""

import os
import random
import time
from typing import Any

import psycopg2
import tenacity
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Job, Permanent, Policy, backoff
from harness.store.ordering import Order, Turn
from harness.store.store import Store
from tests.rigs.apps.standard import harness

_policy = Policy(stop=tenacity.stop_after_attempt(60), wait=backoff(base=0.05, cap=0.5), reason="tests do not wait")
_outside: dict[int, Any] = {}


def outside() -> Any:
    """Return a separate connection, so that failed and killed runs are recorded too."""
    if os.getpid() not in _outside:
        connection = _outside[os.getpid()] = psycopg2.connect(os.environ["HARNESS_DATABASE_URL"])
        connection.autocommit = True
    return _outside[os.getpid()]


@harness.job(name="numbered", policy=_policy)
def numbered(session: Session, job: Job, key: str, number: int, fails: float = 0.0, pause: float = 0.0) -> None:
    with outside().cursor() as cursor:
        cursor.execute(
            "INSERT INTO order_runs (key, number, seen) SELECT %(key)s, %(number)s, "
            "(SELECT count(DISTINCT number) FROM order_effects WHERE key = %(key)s AND number < %(number)s)",
            {"key": key, "number": number},
        )
    session.execute(
        text("INSERT INTO order_effects (key, number) VALUES (:key, :number)"), {"key": key, "number": number}
    )
    time.sleep(pause)
    if random.random() < fails:
        raise ConnectionError("the remote service is unavailable")


@harness.job(name="dies_and_blocks", policy=_policy, on_dead="block")
def dies_and_blocks(session: Session, job: Job, key: str) -> None:
    raise Permanent("this account needs review")


fault = os.environ.get("ORDER_FAULT", "")
if fault:
    Store.of.cache_clear()  # the fork server may already have built the statements
if fault in ("relay", "both"):
    Order.is_first = lambda self, row: "true"  # type: ignore[method-assign]
    Order.is_free = lambda self, row: "true"  # type: ignore[method-assign]
if fault in ("copy", "both"):
    Order.try_lock_key = lambda self, sql, row_id, position: Turn.ours  # type: ignore[method-assign]
