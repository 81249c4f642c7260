"""Find the due rows that no live process of any service would take.

A service's other alerts read only its own queues. They miss a job that was enqueued in the wrong shard's database, and
the messages of a service that has no watch process.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.brokers.outbox import UNROUTED
from harness.brokers.postgresql import is_postgresql
from harness.core.durations import format_duration
from harness.core.text import pluralize
from harness.db.dbapi.direct import DirectSql
from harness.ops.alerts.alert import MAX_CAUSES, Alert, get_stall_severity
from harness.relay.feeds import Feeds
from harness.relay.ownership import build_claims
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import DUE, Tables, outbox_service
from harness.store.monitoring.heartbeats import RELAY, WATCH
from harness.store.monitoring.shared_counts import RowGroup, SharedCounts
from harness.store.state import ALIVE

#: The prefix of these alerts' subjects.
UNSERVED = "unserved"
ADVICE = (
    "Start a worker of that service for the queue, on this database. If the rows belong in another database, correct "
    "the session that was passed to enqueue() or sending(), and send them again."
)


@dataclass(frozen=True, slots=True)
class Unserved:
    """The rows of one service and queue that nothing takes. The oldest has been due for `seconds`."""

    service: str
    queue: str
    rows: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"No process takes {pluralize(self.rows, 'row')} of the service {self.service!r} in the queue "
            f"{self.queue!r}. The oldest has been due for {format_duration(self.seconds)}."
        )


def find_unserved(
    session: Session, harness: Runtime, watched: Collection[str] = (), grace: float | None = None
) -> list[Unserved]:
    """Return the rows that have been due, and without a process to take them, for too long.

    Args:
        watched: The queues to treat as if this service's workers consumed them.
        grace: The seconds that are too long. Defaults to `harness_alert_unattended`.
    """
    settings = harness.settings
    if grace is None:
        grace = settings.alert_unattended
    if grace is None:
        return []
    tables = harness.store.tables
    needed = (tables.workers, tables.presence, tables.pauses)
    if not all(capabilities.has(session, each, "SELECT") for each in needed):
        return []
    feeds = tables.feeds.fullname
    if not capabilities.has(session, tables.feeds, "SELECT"):
        feeds = "(SELECT '' AS service, ARRAY[''] AS queues, now() AS seen_at WHERE false)"
    has_no_broker = is_postgresql(harness.app.conf)
    values = {
        "service": settings.service,
        "senders": harness.store.get(Feeds).senders.find(DirectSql.of(session)),
        "has_no_broker": has_no_broker,
        "watched": [*watched] if has_no_broker else [],
        "alive": max(grace, ALIVE),
    }
    served = {row.name: row.served for row in session.execute(text(_build_query(tables, feeds)), values)}
    groups = _count_old_rows(session, harness, sorted(served), grace) if served else []
    return [Unserved(*group) for group in sorted(groups) if group.kind not in served[group.name]][:MAX_CAUSES]


def _count_old_rows(session: Session, harness: Runtime, services: list[str], grace: float) -> list[RowGroup]:
    """Count the rows of each service and queue that have been due for too long, and are not paused."""
    settings = harness.settings
    tables = harness.store.tables

    def select_rows(limit: int | None) -> str:
        return f"""
            SELECT w.name, queue, {DUE} FROM unnest(CAST(:services AS text[])) w (name), {tables.inbox.fullname} i
            WHERE service IN (w.name, w.name || '{outbox_service("")}') AND {DUE} < now() - :grace * interval '1 s'
                AND NOT {harness.store.pauses.holds("i", "w.name")} LIMIT {limit or "ALL"}"""

    values = {"service": settings.service, "services": services, "grace": grace}
    groups = SharedCounts(tables).count(session, "long due" if grace else "due now", select_rows, values)
    return [group for group in groups if group.name in services]  # a shared count may cover others


def _build_query(tables: Tables, feeds: str) -> str:
    """Return the query for the services without a relay, each with the queues in which its rows are `served`."""
    is_recent = "seen_at > now() - :alive * interval '1 s'"
    claims_queue = build_claims(tables, "senders.name", "c.queue")
    has_workers = build_claims(tables, "senders.name")
    # A worker's reports outlast its feed, so a deployment does not count as an absence.
    return f"""
        WITH brokerless AS (SELECT service FROM {feeds} f UNION SELECT :service WHERE :has_no_broker),
        consumers (consumer, queue) AS (
            SELECT service, unnest(queues) FROM {feeds} f WHERE {is_recent}
            UNION SELECT service, jsonb_object_keys(status -> 'queues') FROM {tables.workers.fullname}
                WHERE service IN (TABLE brokerless) AND {is_recent}
            UNION SELECT :service, unnest(CAST(:watched AS text[]))
        ), without_relay AS MATERIALIZED (
            SELECT name, ARRAY(
                SELECT c.queue FROM consumers c WHERE consumer = name OR NOT {claims_queue}
                UNION SELECT '{UNROUTED}' FROM consumers WHERE consumer = name OR NOT {has_workers}
            ) AS served FROM unnest(CAST(:senders AS text[])) senders (name)
            WHERE name IN (TABLE brokerless) OR NOT EXISTS (
                SELECT FROM {tables.presence.fullname} WHERE service = senders.name AND role = '{RELAY}' AND {is_recent}
            )
        )
        SELECT name, served FROM without_relay"""


def find_unserved_alerts(session: Session, harness: Runtime, watched: Collection[str]) -> Iterator[Alert]:
    """Alert on the unserved rows that no other alert covers. The `watched` queues have `unattended:` alerts."""
    settings = harness.settings
    for found in find_unserved(session, harness, watched):
        if not _is_covered(session, harness, found.service):
            subject = f"{UNSERVED}:{found.service}/{found.queue}"
            yield Alert(
                subject,
                get_stall_severity(settings, subject),
                f"{settings.service}: nothing takes the rows of {found.service} in the queue {found.queue}",
                (f"What happened: {found}", f"What to do: {ADVICE}"),
                found.rows,
            )


def _is_covered(session: Session, harness: Runtime, service: str) -> bool:
    """Return whether a service has a watch process of its own, or the alert `silent:relay` names the cause."""
    heartbeats = harness.store.heartbeats.seen(session, service)
    if service != harness.settings.service:
        return any(each.role == WATCH and each.age < ALIVE for each in heartbeats)
    return not is_postgresql(harness.app.conf) and any(each.role == RELAY for each in heartbeats)
