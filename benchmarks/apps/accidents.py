"""Inject the same one-time failures into every contender, to count lost and duplicated rows."""

import os
import signal
from contextlib import closing
from typing import Any

import psycopg2
from sqlalchemy import event
from sqlalchemy.orm import Session

from benchmarks.apps.ledger import LEDGER

#: Each happens at a job's first attempt only.
KINDS = {
    "before": "the process is killed before its COMMIT",
    "after": "the process is killed after its COMMIT",
    "error": "the task raises an error, once",
}
TRIED = "INSERT INTO bench.tried (number) VALUES (%s) ON CONFLICT DO NOTHING"


def credit_with(session: Session, kind: str, number: int) -> None:
    """Write the row of job `number` in the session's transaction, unless the accident comes first."""
    first = _is_first(number)
    if first and kind == "error":
        raise RuntimeError("away for a moment")
    session.execute(LEDGER, {"account_id": number, "points": 1, "sent": 0})
    if first and kind == "before":
        _die()
    if first and kind == "after":
        event.listen(session, "after_commit", _die)


def _is_first(number: int) -> bool:
    """Return whether this is the first attempt. A separate transaction records it, so it survives the failure."""
    # Through the driver, because a job with `sessions=` may not write through a second engine.
    with closing(psycopg2.connect(os.environ["HARNESS_DATABASE_URL"])) as connection, connection:
        cursor = connection.cursor()
        cursor.execute(TRIED, [number])
        return cursor.rowcount == 1


def _die(*_: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)
