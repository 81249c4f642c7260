"""Find the queues whose workers are too busy for the periodic tasks in them."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.core.text import bounded, pluralize
from harness.ops.alerts.alert import SEVERITIES, Alert, AlertScope, get_stall_severity
from harness.ops.alerts.explanations import find_causes
from harness.ops.alerts.missed import WatchedEntries
from harness.ops.alerts.queries import Alerts
from harness.runtime import Runtime
from harness.store.monitoring.activity import Activity
from harness.worker.reporting.queues import QueueState

#: Seconds for which a message must wait, or a run must occupy its process, to count as a delay.
MIN_DELAY = 60.0


def find_backlog_alerts(
    session: Session, harness: Runtime, queues: Sequence[QueueState], found: Sequence[Alert]
) -> Iterator[Alert]:
    """Yield an alert for each backlog that holds up an overdue entry, unless another of `found` explains that entry.

    An open alert outlasts a late success, until a run that is sent now would start on time.
    """
    settings = harness.settings
    missed = [alert for alert in found if alert.subject.startswith("missed:") and alert.severity != "off"]
    open_ = harness.store.get(Alerts).open(session, settings.service)
    if not (missed or any(subject.startswith("backlog:") for subject in open_)):
        return
    now = session.execute(select(func.now())).scalar_one()
    workers = Activity(settings.schema_name).live_workers(session, settings.service)
    entries = harness.store.get(WatchedEntries).read(session, settings.service).values()
    # After an outage, the workers get as long to catch up as any other symptom does.
    held = {subject for subject, row in open_.items() if (row["held_until"] or now) > now}
    for queue in queues:
        subject = f"backlog:{queue.name}"
        delayed = [alert for alert in missed if queue.name in alert.scope.queues]
        if subject not in open_:
            delayed = [alert for alert in delayed if alert.subject not in held and not find_causes(alert, found)]
        consumers = [worker for worker in workers if queue.name in worker.get("queues", ())]
        overdue = [alert.subject.partition(":")[2] for alert in delayed]
        others = [entry.name for entry in entries if entry.queue == queue.name and entry.name not in overdue]
        if delayed:
            is_open = (subject in open_ and queue.depth != 0) or _is_backed_up(queue, consumers)
        else:
            is_open = subject in open_ and bool(others) and _is_still_slow(queue, consumers)
        if not (consumers and is_open):
            continue
        waiting = (queue.depth or 0) + sum(worker.get("reserved", 0) for worker in consumers)
        severity = max([alert.severity for alert in delayed] or [open_[subject]["severity"]], key=SEVERITIES.index)
        yield Alert(
            subject,
            get_stall_severity(settings, subject, default=severity),
            f"{settings.service}: a backlog in the queue {queue.name} delays periodic tasks",
            (
                f"What happened: its workers are busy, with {pluralize(waiting, 'message')} waiting.",
                f"Overdue: {bounded(', '.join(overdue), 1000)}." if overdue else "The latest periodic runs were late.",
                *([f"Also sent to this queue: {bounded(', '.join(others), 1000)}."] if others else []),
                "What to do: add workers, look for long runs, or give the periodic tasks a queue of their own.",
            ),
            len(overdue) or open_[subject]["count"],
            scope=AlertScope(queues=frozenset([queue.name])),
        ).with_link(settings, "/", "celery -A yourapp harness status")


def _is_still_slow(queue: QueueState, workers: Sequence[dict[str, Any]]) -> bool:
    if queue.depth and queue.latency is not None:
        return queue.latency > MIN_DELAY
    return queue.depth is None or _is_backed_up(queue, workers)


def _is_backed_up(queue: QueueState, workers: Sequence[dict[str, Any]]) -> bool:
    if queue.depth and (queue.latency or 0.0) > MIN_DELAY:
        return True
    if any(worker["busy"] + worker.get("reserved", 0) < (worker["concurrency"] or 1) for worker in workers):
        return False
    has_waiting = bool(queue.depth) or any(worker.get("reserved") for worker in workers)
    return has_waiting or all(run["started"] < time.time() - MIN_DELAY for each in workers for run in each["running"])
