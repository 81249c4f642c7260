"""Find the queues that have had messages and no worker for longer than a worker takes to start."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import delete, func, insert, select, text
from sqlalchemy.orm import Session

from harness.core.durations import format_duration
from harness.core.text import pluralize
from harness.ops.alerts.alert import Alert, AlertScope, get_stall_severity
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.store.monitoring.activity import Activity
from harness.worker.reporting.queues import QueueState, assess_queues, get_queue_names, measure_queues

#: After a longer gap between two looks at a queue, a worker may have come and gone.
MAX_GAP = timedelta(seconds=150)
#: The name of the row that the migration writes for a service that was already in use.
UPGRADED = ""


def measure(harness: Runtime) -> list[QueueState]:
    """Return the state of each queue that the app uses, that a worker has recently consumed or that is unattended."""
    settings = harness.settings
    table = harness.store.tables.unattended_queues
    activity = Activity(settings.schema_name)
    service = settings.service
    with harness.database.begin("alerts_peek") as session:
        if not _is_usable(session, harness):
            return []
        query = f"""
            SELECT jsonb_object_keys(status -> 'queues') FROM {activity.workers} WHERE service = :service
            UNION SELECT queue FROM {table.fullname} WHERE service = :service AND queue <> '{UPGRADED}'"""
        names = {*session.scalars(text(query), {"service": service}), *get_queue_names(harness)}
        workers = activity.live_workers(session, service)
        pauses = harness.store.pauses.in_force(session, service)
    return assess_queues(measure_queues(harness, names), workers, pauses)


def find_unattended_alerts(session: Session, harness: Runtime, queues: list[QueueState]) -> Iterator[Alert]:
    """Record since when each of `queues` has been unattended, and alert on those that have been for too long."""
    settings = harness.settings
    table = harness.store.tables.unattended_queues
    if settings.alert_unattended is None or not _is_usable(session, harness):
        return
    grace = timedelta(seconds=settings.alert_unattended)
    is_mine = table.c.service == settings.service
    now = session.execute(select(func.now())).scalar_one()
    known = {row.queue: row._asdict() for row in session.execute(select(table).where(is_mine))}
    rows = dict(known)  # a queue stays as it was if the broker does not answer
    for queue in (queue for queue in queues if queue.depth is not None):
        rows.pop(UPGRADED, None)
        rows.pop(queue.name, None)
        if queue.is_unattended:
            row = {"service": settings.service, "queue": queue.name, "depth": queue.depth, "seen_at": now}
            rows[queue.name] = row | _get_history(queue, known, now, grace)
    if rows != known:
        session.execute(delete(table).where(is_mine))
        if rows:
            session.execute(insert(table), [*rows.values()])
    for name, row in rows.items():
        if not row["predates_upgrade"]:
            waited = format_duration((now - row["since"]).total_seconds())
            yield Alert(
                f"unattended:{name}",
                get_stall_severity(settings, f"unattended:{name}"),
                f"{settings.service}: the queue {name} has {pluralize(row['depth'], 'message')} and no worker",
                (
                    f"What happened: nothing has consumed it for {waited}.",
                    "What to do: start or restart a worker for it, or correct the route of its tasks.",
                ),
                row["depth"],
                scope=AlertScope(queues=frozenset([name])),
                is_pending=row["seen_at"] - row["since"] <= grace,
            ).with_link(settings, "/", "celery -A yourapp harness status")


def _get_history(queue: QueueState, known: dict[str, Any], now: datetime, grace: timedelta) -> dict[str, Any]:
    """Return since when a queue has been unattended, and whether that began before the upgrade."""
    if (row := known.get(queue.name)) is None:
        upgraded = known.get(UPGRADED)
        is_old = upgraded and (queue.latency is None or now - timedelta(seconds=queue.latency) < upgraded["since"])
        return {"since": now, "predates_upgrade": bool(is_old)}
    # A consumer that does not report, such as another service's, shows in a shorter queue or a newer first message.
    is_consumed = queue.depth < row["depth"] or (
        queue.latency is not None and timedelta(seconds=queue.latency) < (now - row["since"]) / 2
    )
    is_uncertain = now - row["seen_at"] > MAX_GAP and row["seen_at"] - row["since"] <= grace
    return {"since": now if is_consumed or is_uncertain else row["since"], "predates_upgrade": row["predates_upgrade"]}


def _is_usable(session: Session, harness: Runtime) -> bool:
    return capabilities.has(session, harness.store.tables.unattended_queues, "SELECT, INSERT, DELETE")
