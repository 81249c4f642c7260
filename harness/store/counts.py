"""What the metrics count: one statement for each table, which locks nothing.

Ages are in seconds, by the database's clock.
"""

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.store.ordering import HELD_BY_TRANSACTION, MOST_COUNTED, WAITS_ITS_TURN
from harness.store.outbox import WITH_OUTBOX
from harness.store.pauses import PAUSED
from harness.store.tables import Tenants, tables_of

#: The states of a job in the inbox. One that has been due for more than so many seconds is overdue.
INBOX_STATES = ("waiting", "due", "overdue", "leased")
OVERDUE = 60
#: More jobs of the inbox than this are not counted for a page.
MOST_WAITING = 100_000


def oldest_dead_letter(session: Session, schema: str, service: str) -> float:
    """The age of the oldest dead letter that waits for a decision; 0 if none does. How many do: `Causes.totals`."""
    query = f"""
        SELECT extract(epoch FROM now() - created_at)::float8 FROM {tables_of(schema).dead_letters.fullname}
        WHERE service = :service AND status = 'pending_review' ORDER BY id LIMIT 1"""
    return float(session.scalar(text(query), {"service": service}) or 0.0)


def inbox(session: Session, schema: str, service: str) -> Sequence[Row[Any]]:
    """By consumer and state: `jobs`, and the age of the `oldest`, which is below 0 before its first attempt is due."""
    # Since when a job with an ordering key has its turn is not known. So it is overdue only if the relay can't send it.
    query = f"""
        SELECT consumer, state, count(*) AS jobs, max(age)::float8 AS oldest FROM (
            SELECT consumer, CASE
                WHEN relay_error IS NULL AND leased_until > now() THEN 'leased'
                WHEN due > now() OR relay_error IN ('{WAITS_ITS_TURN}', '{HELD_BY_TRANSACTION}') THEN 'waiting'
                WHEN due > now() - interval '{OVERDUE} s' THEN 'due'
                WHEN sequence IS NOT NULL AND leased_until IS NULL THEN 'due'
                ELSE 'overdue' END AS state,
                extract(epoch FROM now() - CASE attempts
                    WHEN 0 THEN greatest(created_at, available_at) ELSE created_at END) AS age
            FROM (
                SELECT *, CASE WHEN relay_error IS NULL THEN coalesce(leased_until, available_at)
                    ELSE available_at END AS due
                FROM {tables_of(schema).inbox.fullname} WHERE {WITH_OUTBOX}
            ) i
        ) job GROUP BY consumer, state"""
    return session.execute(text(query), {"service": service}).all()


def waits(session: Session, schema: str, service: str, tenants: Tenants) -> Sequence[Row[Any]]:
    """How many `jobs` are in the inbox, by `kind`: what they wait for.

    `attempt`: their next attempt. `time`: their first one, or their eta. `turn`: an older job of their key. `pause`:
    its end. `worker`:
    they are sent, or at work. `relay`: they are due, and not sent yet. `oldest`: the age of the oldest; `next_in`: when
    the first is due; `late`: for how long the first has been due. In seconds. Counted up to `MOST_WAITING`.
    """
    query = f"""
        SELECT kind, count(*) AS jobs, max(age)::float8 AS oldest, min(due_in)::float8 AS next_in,
            -min(due_in)::float8 AS late
        FROM (
            SELECT extract(epoch FROM now() - created_at) AS age, extract(epoch FROM due - now()) AS due_in, CASE
                WHEN relay_error IN ('{WAITS_ITS_TURN}', '{HELD_BY_TRANSACTION}') THEN 'turn'
                WHEN relay_error = '{PAUSED}' THEN 'pause'
                WHEN relay_error IS NULL AND leased_until > now() THEN 'worker'
                WHEN due <= now() THEN 'relay'
                WHEN attempts > 0 THEN 'attempt'
                ELSE 'time' END AS kind
            FROM (
                SELECT *, CASE WHEN relay_error IS NULL THEN coalesce(leased_until, available_at)
                    ELSE available_at END AS due
                FROM {tables_of(schema).inbox.fullname} WHERE {WITH_OUTBOX} {tenants.sql("tenant")}
                LIMIT {MOST_WAITING}
            ) i
        ) job GROUP BY kind"""
    return session.execute(text(query), {"service": service, **tenants.parameters}).all()


def blocked_keys(session: Session, schema: str, service: str) -> int:
    """How many ordering keys wait for a dead letter."""
    tables = tables_of(schema)
    query = f"""
        SELECT count(DISTINCT p.ordering_key) FROM {tables.order_places.fullname} p
        JOIN {tables.dead_letters.fullname} d ON d.id = p.letter_id
        WHERE p.service = :service AND p.blocks AND d.resolved_at IS NULL"""
    return int(session.scalar(text(query), {"service": service}) or 0)


def fences(session: Session, schema: str) -> float:
    """About how many fences all services of the schema have: PostgreSQL's own estimate, once it has one."""
    table = tables_of(schema).processed_jobs.fullname
    query = f"""
        SELECT CASE WHEN reltuples > 0 THEN reltuples ELSE (
            SELECT count(*) FROM (SELECT FROM {table} LIMIT {MOST_COUNTED}) few
        ) END FROM pg_class WHERE oid = CAST(:table AS regclass)"""
    return float(session.scalar(text(query), {"table": table}) or 0.0)


def unsealed(session: Session, schema: str) -> tuple[int, float]:
    """How many rows of the audit log no seal covers, counted up to `MOST_COUNTED`, and the age of the oldest."""
    tables = tables_of(schema)
    query = f"""
        SELECT count(*), coalesce(extract(epoch FROM now() - min(at)), 0)::float8 FROM (
            SELECT at FROM {tables.audit_log.fullname}
            WHERE id > (SELECT coalesce(max(last_id), 0) FROM {tables.audit_seals.fullname})
            ORDER BY id LIMIT {MOST_COUNTED}
        ) few"""
    count, age = session.execute(text(query)).one()
    return count, max(0.0, age)


def open_alerts(session: Session, schema: str, service: str) -> Sequence[Row[Any]]:
    """Open alerts by `kind`, the first word of their subject: `alerts`."""
    query = f"""
        SELECT split_part(subject, ':', 1) AS kind, count(*) AS alerts FROM {tables_of(schema).alerts.fullname}
        WHERE service = :service AND closed_at IS NULL GROUP BY 1"""
    return session.execute(text(query), {"service": service}).all()
