"""SQL that handles all jobs of a shared transaction in one statement. The caller holds their fences."""

from collections.abc import Mapping, Sequence

from sqlalchemy.orm import Session

from harness.db.dbapi.direct import first_row
from harness.store.store import Store


def lock_new_rows(session: Session, store: Store, consumer: str, job_ids: Sequence[str]) -> dict[str, int]:
    """Lock the inbox rows of those jobs that are on their first delivery, and return their generations by job ID."""
    sql = (
        f"WITH locked AS (SELECT job_id, generation FROM {store.inbox.table.fullname} WHERE consumer = %(consumer)s "
        "AND job_id = ANY(%(ids)s::text[]) AND attempts = 0 AND deliveries = 1 AND letter_id IS NULL FOR UPDATE) "
        "SELECT array_agg(job_id), array_agg(generation) FROM locked"
    )
    ids, generations = first_row(session.connection(), sql, {"consumer": consumer, "ids": [*job_ids]})
    return dict(zip(ids or (), generations or (), strict=True))


def delete_rows(session: Session, store: Store, consumer: str, job_ids: Sequence[str]) -> None:
    """Delete inbox rows that `lock_new_rows` has locked."""
    sql = (
        f"DELETE FROM {store.inbox.table.fullname} WHERE consumer = %(consumer)s AND job_id = ANY(%(ids)s::text[]) "
        "RETURNING 1"
    )
    first_row(session.connection(), sql, {"consumer": consumer, "ids": [*job_ids]})


def keep_results(session: Session, store: Store, consumer: str, results: Mapping[str, bytes]) -> None:
    """Store results with their fences, by job ID."""
    sql = (
        f"UPDATE {store.fence.table.fullname} "
        "SET result = (%(results)s::bytea[])[array_position(%(ids)s::text[], job_id::text)] "
        "WHERE consumer = %(consumer)s AND job_id = ANY(%(ids)s::text[]) RETURNING 1"
    )
    first_row(session.connection(), sql, {"consumer": consumer, "ids": [*results], "results": [*results.values()]})
