"""Delete the fences that no late delivery or replay can need any more.

Each fence stores its retention in `remember`: seconds, infinity, or 0 for the default. Pruning uses an index that
skips other services, permanent IDs and the fences of open dead letters.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.schema.tables import PRUNED_BY, Tables

#: The resolution of PostgreSQL's timestamps.
_TICK = timedelta(microseconds=1)
#: The condition for the prunable rows of `:service`, in the index's form.
_OF_SERVICE = f'({PRUNED_BY}) COLLATE "C" = :service'


class ExpiredFences(NamedTuple):
    """A selection of fences older than `ttl`, for a `service` or one `consumer`, whose retention is `remember`."""

    service: str
    ttl: timedelta
    remember: float
    consumer: str | None = None


class FencePruning:
    """The queries that prune `processed_jobs`."""

    def __init__(self, tables: Tables) -> None:
        self.table = tables.processed_jobs

    def keep(self, session: Session, consumer: str, remember: float, ttl: timedelta) -> None:
        """Apply a job's current retention to fences written before it was set. Locked rows are skipped."""
        name = self.table.fullname
        statement = text(
            f"UPDATE {name} SET remember = :remember WHERE ctid = ANY(ARRAY(SELECT f.ctid FROM {name} f"
            f" WHERE {_OF_SERVICE}"
            " AND f.remember = 0 AND f.processed_at < now() - CAST(:ttl AS interval) AND f.consumer = :consumer"
            " FOR UPDATE SKIP LOCKED))"
        )
        service = consumer.partition("/")[0]
        session.execute(statement, {"service": service, "consumer": consumer, "remember": remember, "ttl": ttl})

    def expired(self, session: Session, service: str, ttl: timedelta) -> list[ExpiredFences]:
        """Return the selections to prune: fences older than `ttl`, or than their own retention."""
        # Skip from one retention value to the next in the index, without reading rows.
        least = f"SELECT min(f.remember) FROM {self.table.fullname} f WHERE {_OF_SERVICE}"
        values = text(
            f"WITH RECURSIVE kept AS (SELECT ({least}) AS seconds UNION ALL"
            f" SELECT ({least} AND f.remember > kept.seconds) FROM kept"
            " WHERE kept.seconds < 'infinity') SELECT seconds FROM kept WHERE seconds < 'infinity'"
        )
        found = session.execute(values, {"service": service}).scalars()
        return [ExpiredFences(service, timedelta(seconds=value) if value else ttl, value) for value in found]

    def prune(
        self, session: Session, old: ExpiredFences, inbox: Table, letters: Table, *, since: datetime | None, limit: int
    ) -> tuple[int, datetime | None]:
        """Scan `limit` fences after `since`, oldest first, and delete those no longer needed.

        Return the number deleted and the time to continue from, or None at the end. A fence is kept while it is locked,
        or its job has an inbox row or an open dead letter.
        """
        condition, parameters = _condition(old)
        name = self.table.fullname
        next_ones = f"{name} f WHERE {condition} AND f.processed_at > CAST(:since AS timestamptz)"
        # Subqueries, because a join could make the planner scan the whole inbox or all dead letters.
        statement = text(
            f"WITH part AS MATERIALIZED (SELECT (SELECT f.processed_at FROM {next_ones}"
            " ORDER BY f.processed_at OFFSET :limit - 1 LIMIT 1) AS until),"
            f" gone AS (DELETE FROM {name} WHERE ctid = ANY(ARRAY(SELECT f.ctid FROM {next_ones}"
            " AND f.processed_at <= coalesce((SELECT until FROM part), 'infinity') AND f.state <> 'claimed'"
            f" AND (SELECT 1 FROM {inbox.fullname} i WHERE i.consumer = f.consumer AND i.job_id = f.job_id) IS NULL"
            f" AND (SELECT 1 FROM {letters.fullname} d WHERE d.consumer = f.consumer AND d.job_id = f.job_id"
            " AND d.resolved_at IS NULL) IS NULL LIMIT :limit FOR UPDATE OF f SKIP LOCKED)) RETURNING 1)"
            " SELECT (SELECT count(*) FROM gone), (SELECT until FROM part)"
        )
        parameters |= {"since": since or "-infinity", "limit": limit}
        count, until = session.execute(statement, parameters).one()
        # After a full batch, more rows may have the same timestamp.
        return count, until - _TICK if until is not None and count == limit else until

    def consumers(self, session: Session, old: ExpiredFences) -> list[str]:
        """Return the consumers of the selected fences."""
        condition, parameters = _condition(old)
        query = text(f"SELECT DISTINCT f.consumer FROM {self.table.fullname} f WHERE {condition}")
        return sorted(session.execute(query, parameters).scalars())


def _condition(old: ExpiredFences) -> tuple[str, dict[str, object]]:
    """Return the SQL condition and parameters that select `old` from the fences aliased `f`."""
    terms = [_OF_SERVICE, "f.remember = :remember", "f.processed_at < now() - CAST(:ttl AS interval)"]
    if old.consumer is not None:
        terms.append("f.consumer = :consumer")
    return " AND ".join(terms), {
        "service": old.service,
        "remember": old.remember,
        "ttl": old.ttl,
        "consumer": old.consumer,
    }
