"""The work that all contenders do: insert one row. Imports neither Celery nor the harness."""

import os
import time
from typing import Any

from sqlalchemy import Engine, create_engine, make_url, text
from sqlalchemy.orm import Session

#: Seconds for which a job waits in the benchmark of slow services.
WAIT = 0.5
#: SQLAlchemy's default. The pool may open ten more connections.
DEFAULT_POOL_SIZE = 5
#: The ledger's row. `sent` is when the job was sent, in seconds since the epoch.
LEDGER = text("INSERT INTO bench.ledger (account_id, points, sent) VALUES (:account_id, :points, :sent)")
#: The rows of many jobs in one statement; see `columns`.
LEDGER_ROWS = text(
    "INSERT INTO bench.ledger (account_id, points, sent) "
    "SELECT * FROM unnest(CAST(:account_id AS int[]), CAST(:points AS int[]), CAST(:sent AS float8[]))"
)


def write(session: Session, account_id: int, points: int, sent: float, pause: float = 0.0) -> None:
    """Insert one row, after `pause` seconds that stand in for a call to another service."""
    if pause:
        time.sleep(pause)
    session.execute(LEDGER, {"account_id": account_id, "points": points, "sent": sent})


def columns(rows: list[dict[str, Any]]) -> dict[str, list[Any]]:
    """The parameters of LEDGER_ROWS, from those of LEDGER for each row."""
    return {name: [row[name] for row in rows] for name in ("account_id", "points", "sent")}


def new_engine(pool_size: int = 1, max_overflow: int = 10) -> Engine:
    """Create an engine. By default it keeps one connection per process, like the harness."""
    url = make_url(os.environ["HARNESS_DATABASE_URL"])
    return create_engine(url.set(drivername="postgresql+psycopg2"), pool_size=pool_size, max_overflow=max_overflow)
