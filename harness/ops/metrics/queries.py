"""Queries for metrics, which take no row locks. Ages are in seconds, by the database's clock."""

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.core.failure import Reason
from harness.core.state import WAIT_NAMES
from harness.schema.tables import WITH_OUTBOX, tables_of
from harness.store.deprecated import waits as waits
from harness.store.inbox import NO_CAPS, Caps
from harness.store.ordering import MAX_COUNTED
from harness.store.state import NOW, WAIT, Classifier, bind_caps, select_late_since

#: The states of an inbox row, and the seconds after which a due row is overdue.
INBOX_STATES = ("waiting", "due", "overdue", "leased")
OVERDUE = 60


def oldest_dead_letter(session: Session, schema: str, service: str) -> float:
    """Return the age of the oldest pending dead letter of a job that was not cancelled, or 0."""
    query = f"""
        SELECT extract(epoch FROM now() - created_at)::float8 FROM {tables_of(schema).dead_letters.fullname}
        WHERE service = :service AND status = 'pending_review' AND reason <> '{Reason.revoked}' ORDER BY id LIMIT 1"""
    return float(session.scalar(text(query), {"service": service}) or 0.0)


def inbox(session: Session, schema: str, service: str, caps: Caps = NO_CAPS) -> Sequence[Row[Any]]:
    """Count inbox rows by consumer and state. The `oldest` age is not positive until a first attempt is due."""
    tables = tables_of(schema)
    states = (f"WHEN '{wait}' THEN '{names.metric}'" for wait, names in WAIT_NAMES.items())
    aged_from = Classifier.of(session, tables).select_aged_from()
    query = f"""
        SELECT consumer, count(*) AS jobs, coalesce(extract(epoch FROM {NOW} - min({aged_from})), 0)::float8 AS oldest,
            CASE WHEN {select_late_since(tables)} <= {NOW} - interval '{OVERDUE} s' THEN 'overdue'
                ELSE CASE {WAIT} {" ".join(states)} END END AS state
        FROM {tables.inbox.fullname} WHERE {WITH_OUTBOX} GROUP BY consumer, state"""
    session.execute(text("SET LOCAL jit = off"))  # compiling the classifier takes longer than it saves
    return session.execute(text(query), {"service": service} | bind_caps(caps)).all()


def oldest_job(session: Session, schema: str, service: str) -> float:
    """Return the age of the oldest job in the inbox, or 0."""
    jobs = Classifier.of(session, tables_of(schema))
    since = f"least(min({jobs.select_aged_from()}), {jobs.select_unreported_since()})"
    query = f"""
        SELECT extract(epoch FROM {NOW} - {since})::float8
        FROM {jobs.tables.inbox.fullname} WHERE {WITH_OUTBOX}"""
    return float(session.scalar(text(query), {"service": service}) or 0.0)


def blocked_keys(session: Session, schema: str, service: str) -> int:
    """Count the ordering keys that a dead letter blocks."""
    tables = tables_of(schema)
    query = f"""
        SELECT count(DISTINCT p.ordering_key) FROM {tables.order_places.fullname} p
        JOIN {tables.dead_letters.fullname} d ON d.id = p.letter_id
        WHERE p.service = :service AND p.blocks AND d.resolved_at IS NULL"""
    return int(session.scalar(text(query), {"service": service}) or 0)


def fences(session: Session, schema: str) -> float:
    """Estimate the number of fences in the schema from PostgreSQL's statistics, if it has any."""
    table = tables_of(schema).processed_jobs.fullname
    query = f"""
        SELECT CASE WHEN reltuples > 0 THEN reltuples ELSE (
            SELECT count(*) FROM (SELECT FROM {table} LIMIT {MAX_COUNTED}) few
        ) END FROM pg_class WHERE oid = CAST(:table AS regclass)"""
    return float(session.scalar(text(query), {"table": table}) or 0.0)


def unsealed(session: Session, schema: str) -> tuple[int, float]:
    """Return the number of unsealed audit rows, up to `MAX_COUNTED`, and the age of the oldest."""
    tables = tables_of(schema)
    query = f"""
        SELECT count(*), coalesce(extract(epoch FROM now() - min(at)), 0)::float8 FROM (
            SELECT at FROM {tables.audit_log.fullname}
            WHERE id > (SELECT coalesce(max(last_id), 0) FROM {tables.audit_seals.fullname})
            ORDER BY id LIMIT {MAX_COUNTED}
        ) few"""
    count, age = session.execute(text(query)).one()
    return count, max(0.0, age)


def open_alerts(session: Session, schema: str, service: str) -> Sequence[Row[Any]]:
    """Count open alerts by `kind`, the first word of their subject."""
    query = f"""
        SELECT split_part(subject, ':', 1) AS kind, count(*) AS alerts FROM {tables_of(schema).alerts.fullname}
        WHERE service = :service AND closed_at IS NULL GROUP BY 1"""
    return session.execute(text(query), {"service": service}).all()
