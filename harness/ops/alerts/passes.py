"""Store the state that a service's alert passes share, whichever process runs them."""

from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import Tables

#: After this many seconds without a pass, as in an outage of PostgreSQL, heartbeats and successes may be missing too.
MAX_GAP = 50.0
#: The number of days for which a consumed queue is remembered, and the maximum number of such queues.
QUEUE_DAYS = 30
MAX_QUEUES = 1000


class Pass(NamedTuple):
    """The seconds since the last outage ended, and since the broker stopped answering, or None."""

    resumed_for: float | None = None
    broker_silent_for: float | None = None


class AlertPasses:
    """Queries on `alert_passes`."""

    def __init__(self, tables: Tables) -> None:
        self._table = tables.alert_passes
        self._workers = tables.workers
        # A worker that does not report still lists its queues in the catalog.
        self._reported = f"""
            SELECT jsonb_object_keys(status -> 'queues') AS name, to_char(seen_at, 'YYYY-MM-DD') AS day
            FROM {tables.workers.fullname} WHERE service IN (:service, :service || '/tasks')"""
        self._remembered = f"""
            SELECT key, value FROM {self._table.fullname}, jsonb_each_text(queues) WHERE service = :service"""

    def record(self, session: Session, service: str, *, is_broker_silent: bool, has_recovered: bool) -> Pass:
        """Record a pass, and the queues that workers consume. `has_recovered` says that a process has returned."""
        if not (self._has(session, "SELECT, INSERT, UPDATE") and capabilities.has(session, self._workers, "SELECT")):
            return Pass()
        query = f"""
            INSERT INTO {self._table.fullname} AS p (service, broker_silent_since, queues)
            SELECT :service, CASE WHEN :is_broker_silent THEN now() END, coalesce(jsonb_object_agg(name, day), '{{}}')
            FROM (
                SELECT name, max(day) AS day FROM ({self._reported} UNION ALL {self._remembered}) known
                WHERE day > to_char(now() - interval '{QUEUE_DAYS} days', 'YYYY-MM-DD')
                GROUP BY name ORDER BY day DESC, name LIMIT {MAX_QUEUES}
            ) recent
            ON CONFLICT (service) DO UPDATE SET seen_at = now(),
                queues = CASE WHEN p.queues = excluded.queues THEN p.queues ELSE excluded.queues END,
                resumed_at = CASE WHEN :has_recovered OR p.seen_at < now() - :gap * interval '1 s'
                    OR (p.broker_silent_since IS NOT NULL AND NOT :is_broker_silent) THEN now() ELSE p.resumed_at END,
                broker_silent_since = CASE WHEN :is_broker_silent THEN coalesce(p.broker_silent_since, now()) END
            RETURNING extract(epoch FROM now() - resumed_at)::float8,
                extract(epoch FROM now() - broker_silent_since)::float8"""
        values = {"service": service, "is_broker_silent": is_broker_silent, "gap": MAX_GAP}
        return Pass(*session.execute(text(query), values | {"has_recovered": has_recovered}).one())

    def read_age(self, session: Session, service: str) -> float | None:
        """Return the seconds since the last pass, or None if none is recorded."""
        query = f"SELECT extract(epoch FROM now() - seen_at)::float8 FROM {self._table.fullname} WHERE service = :s"
        return session.scalar(text(query), {"s": service}) if self._has(session, "SELECT") else None

    def list_queues(self, session: Session, service: str) -> set[str]:
        """Return the queues that the service's workers consume, or have consumed."""
        sources = [self._reported] if capabilities.has(session, self._workers, "SELECT") else []
        sources += [self._remembered] if self._has(session, "SELECT") else []
        return {*session.scalars(text(" UNION ".join(sources)), {"service": service})} if sources else set()

    def _has(self, session: Session, privileges: str) -> bool:
        return capabilities.has(session, self._table, privileges)
