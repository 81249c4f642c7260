"""The outbox: inbox rows that the relay publishes verbatim and then deletes.

These rows hold messages that no fence protects, such as plain tasks. They are stored under the service name
`<service>/outbox`. No real service can have that name, so a relay that predates the outbox never mistakes them for
jobs.
"""

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.store.tables import DUE, tables_of

_SUFFIX = "/outbox"
#: SQL condition for both the jobs and the outbox messages of `:service`.
WITH_OUTBOX = f"service IN (:service, :service || '{_SUFFIX}')"


def outbox_service(service: str) -> str:
    """Return the service name under which the outbox of `service` is stored."""
    return service + _SUFFIX


class Outbox:
    """The statements for one service's outbox."""

    def __init__(self, schema: str, service: str) -> None:
        self._service = outbox_service(service)
        table = tables_of(schema).inbox.fullname
        # Take the strongest table lock first: upgrading it later could deadlock with a waiting migration.
        self._lock_table = text(f"LOCK TABLE {table} IN ROW EXCLUSIVE MODE")
        self._due = text(
            "SELECT id, task, job_id, dispatches, body, content_type, content_encoding, headers, properties, queue "
            f"FROM {table} WHERE service = :service AND {DUE} <= now() "
            f"ORDER BY {DUE} LIMIT :limit FOR UPDATE SKIP LOCKED"
        )
        self._delete = text(f"DELETE FROM {table} WHERE id = ANY(:ids)")
        self._postpone = text(
            f"UPDATE {table} SET leased_until = clock_timestamp() + :delay * interval '1 second', "
            "relay_error = :error, dispatches = dispatches + :rejected WHERE id = :id"
        )

    def lock_due(self, session: Session, limit: int) -> Sequence[Row[Any]]:
        """Lock up to `limit` due rows until the transaction ends, and return them oldest first."""
        session.execute(self._lock_table)
        return session.execute(self._due, {"service": self._service, "limit": limit}).all()

    def delete(self, session: Session, ids: list[int]) -> None:
        if ids:
            session.execute(self._delete, {"ids": ids})

    def postpone(self, session: Session, row_id: int, delay: float, error: str, *, rejected: bool) -> None:
        """Retry a row in `delay` seconds. Its `dispatches` column counts rejections, but not outages."""
        session.execute(self._postpone, {"id": row_id, "delay": delay, "error": error, "rejected": int(rejected)})
