"""Open, close and deliver alerts.

`watch_alerts` runs every second, in any number of processes. It updates counters and alerts in one transaction, then
delivers notifications at least once, with a stable key.

Subjects are `cause:ID` (open dead letters), `surfaced:ID` (no longer replayed automatically), `blocked` (ordering
keys), `inbox` (an old job), `stuck` (unpublishable messages), `retrying:TASK`, `queue:NAME` (a slow queue),
`silent:ROLE` (a missing process), `older` (an older release), `audit` (a broken chain), `hung:TASK`, `missed:ENTRY`,
`unattended:QUEUE` and `alerting` (this loop fails).
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from random import uniform
from typing import Any
from urllib.parse import urlencode
from weakref import WeakKeyDictionary

from sqlalchemy import func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failure import Reason
from harness.core.outcome import AlertSent
from harness.core.policy import backoff
from harness.core.quoting import escape, quote
from harness.core.reasons import TRANSIENT, advice_for
from harness.core.state import Wait
from harness.core.text import bounded, pluralize, with_app
from harness.db.database import seconds_until
from harness.db.errors import DatabaseUnavailable
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.alerts import unattended
from harness.ops.alerts.alert import MAX_CAUSES, STALL_KINDS, Alert, build_url, format_pointer
from harness.ops.alerts.channels import NotSent, get_events, send
from harness.ops.alerts.hung import find_hung_alerts
from harness.ops.alerts.missed import find_missed_alerts
from harness.ops.alerts.queries import ALL, CLOSED, LEASE, OPENED, UPDATED, Alerts, Notification
from harness.ops.alerts.unserved import UNSERVED, find_unserved_alerts
from harness.ops.audit.seals import verify
from harness.ops.letters.cause_queries import Cause, Causes, State
from harness.ops.metrics.queries import oldest_job
from harness.runtime import Runtime
from harness.schema.tables import ALL_TENANTS
from harness.settings import AlertChannel, Settings
from harness.store.heartbeats import BEAT, RECEIVER, RELAY, parse_receiver_name
from harness.store.outdated_workers import UPGRADE_ORDER, find_outdated
from harness.store.waiting import MAX_COUNTED

log = logging.getLogger("harness.alerts")

#: Seconds between evaluations of time-based alerts.
EVALUATE_EVERY = 15.0
#: Seconds after which a process that has frozen loses the lock on the service's alerts.
FROZEN_AFTER = 60.0
#: Minimum seconds between updates of an alert.
UPDATE_EVERY = 60.0
#: Minimum seconds between chat messages about an alert that grows slowly.
CHAT_UPDATE_EVERY = 900.0
#: The subject of the alert that is open while the alert loop itself fails.
ALERTING = "alerting"
#: Seconds after which a relay or receiver is missing. They leave a heartbeat every 15 s.
SILENT_AFTER = 120.0
#: Seconds after which a message that the broker does not accept raises an alert.
STUCK_AFTER = 120.0
#: Number of seals verified periodically. `harness audit verify` checks all.
NEWEST_SEALS = 10_000
#: Seconds that `deliver` waits. Slower channels finish in the background.
DELIVERY_TIMEOUT = 2.0
#: Backoff between delivery attempts.
WAIT = backoff(base=5, cap=300)


def watch_alerts(harness: Runtime, timeout: float = DELIVERY_TIMEOUT) -> dict[str, int]:
    """Evaluate and deliver alerts, and count the messages `sent` and `failed`.

    An error other than DatabaseUnavailable fails the health check until a later run succeeds.
    """
    try:
        return _run_once(harness, timeout)
    except DatabaseUnavailable:
        raise
    except Exception as error:
        _next_full_run.pop(harness, None)
        with suppress(DatabaseUnavailable, DBAPIError):
            _record_health(harness, error)
        raise


def _record_health(harness: Runtime, error: Exception | None) -> None:
    """Open or close the `alerting` alert, which `health` and the console read. Channels are not notified of it."""
    alerts = harness.store.get(Alerts)
    service = harness.settings.service
    with harness.database.begin("alerts_health") as session:
        row = alerts.open(session, service).get(ALERTING)
        if error is not None and row is None:
            alerts.begin(session, service, ALERTING, "urgent", f"The alert loop fails with {type(error).__name__}", 1)
        elif error is None and row is not None:
            alerts.end(session, row["id"])


def _run_once(harness: Runtime, timeout: float) -> dict[str, int]:
    settings = harness.settings
    store = harness.store
    with harness.database.begin("alerts_peek") as session:
        if not store.get(Alerts).exists(session):
            return {"sent": 0, "failed": 0}
        names = [channel.label for channel in settings.alerts]
        changed, due = store.get(Alerts).has_work(session, settings.service, names)
    is_full_run = time.monotonic() >= _next_full_run.get(harness, 0.0)
    evaluated = (changed or is_full_run) and evaluate(harness, thorough=is_full_run)
    if is_full_run:
        _next_full_run[harness] = time.monotonic() + EVALUATE_EVERY
    counts = (
        deliver(harness, timeout) if (due or changed or is_full_run) and settings.alerts else {"sent": 0, "failed": 0}
    )
    if is_full_run and evaluated:
        _record_health(harness, None)
    return counts


#: The time of each app's next full evaluation.
_next_full_run: "WeakKeyDictionary[Runtime, float]" = WeakKeyDictionary()


def evaluate(harness: Runtime, *, thorough: bool = True) -> bool:
    """Open, update and close alerts. Return False if another process is already doing so.

    Without `thorough`, only the alerts about dead letters are evaluated.
    """
    settings = harness.settings
    store = harness.store
    slow = _queue_alerts(harness) if thorough else None
    queues = unattended.measure(harness) if thorough else []
    with harness.database.begin("alerts", idle_timeout=FROZEN_AFTER) as session:
        if not store.get(Causes).lock(session, settings.service):
            return False
        store.get(Causes).count(session, settings.service)
        found = list(_cause_alerts(session, harness))
        kinds = {"cause", "causes", "surfaced", "blocked"}
        if thorough:
            found += [*_inbox_alerts(session, harness), *_heartbeat_alerts(session, harness)]
            found += [*_stuck_alerts(session, harness), *_retry_alerts(session, harness), *(slow or ())]
            found += _release_alerts(session, harness)
            found += [*find_hung_alerts(session, harness), *find_missed_alerts(session, harness)]
            found += unattended.find_unattended_alerts(session, harness, queues)
            found += find_unserved_alerts(session, harness, [queue.name for queue in queues])
            kinds.update(STALL_KINDS, [UNSERVED])
            kinds |= {"older", "inbox", "silent", "stuck", "retrying"} | (set() if slow is None else {"queue"})
        reconcile(session, harness, found, kinds)
    return True


def check_audit(harness: Runtime) -> None:
    """Verify the newest audit seals, and alert on any difference."""
    store = harness.store
    settings = harness.settings
    findings = verify(harness.database, store, newest=NEWEST_SEALS)
    found = []
    if findings.differences:
        title = f"The audit log was changed: {pluralize(findings.differences, 'difference')}"
        advice = "Rows or seals were modified, deleted or inserted outside the harness. Back up the database first."
        where = format_pointer(settings, "/audit", "celery -A yourapp harness audit verify")
        found = [
            Alert(
                "audit", "urgent", title, f"{advice}\nSee {where}", findings.differences, build_url(settings, "/audit")
            )
        ]
    else:
        with harness.database.begin("alerts_peek") as session:
            alert = (
                store.get(Alerts).open(session, settings.service).get("audit")
                if store.get(Alerts).exists(session)
                else None
            )
        # The changed entry may merely have left the newest seals. The margin covers those added during its check.
        if alert and verify(harness.database, store, newest=2 * NEWEST_SEALS, recheck=alert["opened_at"]).differences:
            return
    with harness.database.begin("alerts", idle_timeout=FROZEN_AFTER) as session:
        if store.get(Alerts).exists(session) and store.get(Causes).lock(session, settings.service, wait=True):
            reconcile(session, harness, found, {"audit"})


def reconcile(session: Session, harness: Runtime, found: Iterable[Alert], kinds: Collection[str]) -> None:
    """Reconcile the open alerts with `found` and queue notifications.

    An alert is closed only if the prefix of its subject is in `kinds`.
    """
    settings = harness.settings
    alerts = harness.store.get(Alerts)
    service = settings.service
    open_ = alerts.open(session, service)
    # An unknown task's name is untrusted.
    plain = (
        replace(alert, title=bounded(escape(" ".join(alert.title.split())), 200), text=with_app(alert.text))
        for alert in found
    )
    now = {alert.subject: alert for alert in plain if alert.severity != "off"}
    current: dict[int, Alert] = {}
    for subject, alert in now.items():
        if (row := open_.get(subject)) is None:
            number = alerts.begin(session, service, subject, alert.severity, alert.title, alert.count)
        else:
            number = row["id"]
            if (row["severity"], row["title"], row["count"]) != (alert.severity, alert.title, alert.count):
                if "peak" in row and alert.count < row["count"]:
                    alerts.keep_peak(session, number)
                alerts.change(session, number, alert.severity, alert.title, alert.count)
        current[number] = alert
    resolved = [row for subject, row in open_.items() if subject not in now and subject.partition(":")[0] in kinds]
    for row in resolved:
        alerts.end(session, row["id"])
    if settings.alerts and current:
        _queue_notifications(session, harness, current)
    if resolved:
        _queue_resolutions(session, harness, resolved)


def _queue_notifications(session: Session, harness: Runtime, current: dict[int, Alert]) -> None:
    """Queue a notification for each channel that has not received an alert's current state."""
    settings = harness.settings
    alerts = harness.store.get(Alerts)
    notified = alerts.get_notifications(session, current)
    muted = alerts.muted(session, settings.service)
    moment = session.execute(select(func.now())).scalar_one()
    is_quiet = settings.alert_quiet is not None and settings.alert_quiet.cover(moment)
    for channel in settings.alerts:
        events = get_events(channel)
        for number, alert in current.items():
            before = notified.get(number, {})
            event = None
            if (channel.label, OPENED) not in before:
                event = OPENED
            elif UPDATED in events:
                last = before.get((channel.label, UPDATED)) or before[channel.label, OPENED]
                event = UPDATED if _needs_update(channel, alert.count, last["count"], last["age"]) else None
            silent = alert.is_muted or {ALL, alert.subject} & muted or (is_quiet and alert.severity != "urgent")
            if event is not None and not silent:
                content = {"service": settings.service, "at": moment.isoformat(), **asdict(alert)}
                del content["is_muted"]
                alerts.queue_notification(session, settings.service, number, channel.label, event, content)


def _queue_resolutions(session: Session, harness: Runtime, resolved: list[Any]) -> None:
    """Notify each channel that was told of these alerts, including those that only another worker has."""
    alerts = harness.store.get(Alerts)
    notified = alerts.get_notifications(session, [row["id"] for row in resolved])
    moment = session.execute(select(func.now())).scalar_one()
    for row in resolved:
        content = {name: row[name] for name in ("service", "subject", "severity")} | {
            "at": moment.isoformat(),
            "title": f"Resolved: {_get_peak_title(row)}",
            "text": _RESOLVED.get(row["subject"].partition(":")[0], "All its dead letters are closed."),
            "count": 0,
            "url": None,
        }
        before = notified.get(row["id"], {})
        for channel, event in before:
            if event == OPENED and (channel, CLOSED) not in before:
                alerts.queue_notification(session, row["service"], row["id"], channel, CLOSED, content)


def _needs_update(channel: AlertChannel, count: int, reported: int, age: float) -> bool:
    """Webhooks get every change. Chat gets growth only, and promptly only if the count has doubled."""
    if channel.type == "webhook":
        return count != reported and age >= UPDATE_EVERY
    return count > reported and age >= (UPDATE_EVERY if count >= 2 * reported else CHAT_UPDATE_EVERY)


def _get_peak_title(row: Any) -> str:
    return str(row["peak_title"] if (row.get("peak") or 0) > row["count"] else row["title"])


#: Closing messages by kind, for alerts that can close while dead letters are open.
_RESOLVED = {
    "causes": "Any causes that are still open now have their own alerts.",
    "surfaced": "None of its dead letters awaits review after automatic replays.",
    "blocked": "No ordering key is blocked.",
    "inbox": "No job exceeds the age limit.",
    "stuck": "The messages have been published or cancelled.",
    "retrying": "Few of its jobs are waiting for a retry. The others have succeeded, or are dead letters.",
    "queue": "The queue has caught up, or is paused.",
    "silent": "The process is running again.",
    "older": "Every worker and relay enforces them.",
    "hung": "Its runs have ended, or show progress again.",
    "missed": "It has succeeded, or was paused, changed or removed.",
    "unattended": "The queue has a worker, or is empty or paused.",
    UNSERVED: "A process takes the rows, or they are gone.",
    "audit": "The seals match again.",
}


# -- conditions --------------------------------------------------------------------------------------------------------


def _cause_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    settings = harness.settings
    open_ = harness.store.get(Alerts).open(session, settings.service)
    # A cause keeps its own alert: moving it to the shared one would report it as resolved.
    causes = sorted(
        harness.store.get(Causes).find(session, settings.service, limit=None),
        key=lambda cause: (f"cause:{cause.id}" not in open_, cause.id),
    )
    wanted = [cause for cause in causes if _severity(settings, cause) != "off"]
    for cause in wanted[:MAX_CAUSES]:
        yield _describe_cause(cause, settings, atomic=harness.is_atomic(cause.task))
    if others := wanted[MAX_CAUSES:]:
        total = sum(cause.open for cause in others)
        yield Alert(
            "causes",
            "urgent",
            f"{settings.service}: {pluralize(total, 'dead letter')} of {pluralize(len(others), 'further cause')}",
            "There are too many causes for individual alerts. See "
            + format_pointer(settings, "/causes", "celery -A yourapp harness dead-letters causes"),
            total,
            build_url(settings, "/causes"),
        )
    for cause in causes:
        if cause.surfaced:
            yield Alert(
                f"surfaced:{cause.id}",
                _severity(settings, cause),
                f"{cause.task}: {pluralize(cause.surfaced, 'dead letter')} to review",
                "Automatic replay has stopped: they are too old, or were replayed too often.\n"
                f"What to do: replay or discard them. {_see(settings, cause)}",
                cause.surfaced,
                build_url(settings, f"/causes/{cause.id}"),
                cause.muted_until is not None,
            )
    if keys := sum(cause.blocks for cause in causes):
        yield Alert(
            "blocked",
            "urgent",
            f"{settings.service}: {pluralize(keys, 'ordering key')} blocked by a dead letter",
            "Later jobs with the same key cannot run.\n"
            "What to do: replay or discard the dead letter.\n"
            f"See {format_pointer(settings, '/inbox?for=turn', 'celery -A yourapp harness inbox --blocked')}",
            keys,
            build_url(settings, "/inbox?for=turn"),
        )


def _describe_cause(cause: Cause, settings: Settings, *, atomic: bool) -> Alert:
    advice = advice_for(cause.reason, cause.consumer, atomic=atomic)
    safe = advice.safe
    if cause.state is State.still_failing and cause.reason in TRANSIENT and safe.startswith("Yes"):
        safe = "Yes, but too early: it is likely to fail again"
    return Alert(
        f"cause:{cause.id}",
        _severity(settings, cause),
        f"{cause.task}: {pluralize(cause.open, 'dead letter')}, {cause.error_type.rpartition('.')[2]}",
        f"What happened: {advice.said}.\n"
        "What it means: these jobs do not run until they are replayed. Their messages are kept.\n"
        f"What to do: {advice.do}\n"
        f"Is a replay safe? {safe}.\n"
        f"{_see(settings, cause)}\n"
        f"Runbook: celery -A yourapp harness explain {cause.reason}",
        cause.open,
        build_url(settings, f"/causes/{cause.id}"),
        cause.muted_until is not None,
    )


def _inbox_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    settings = harness.settings
    if oldest_job(session, settings.schema_name, settings.service) > settings.alert_age:
        yield Alert(
            "inbox",
            "urgent",
            f"{settings.service}: a job has waited for more than {settings.alert_age / 3600:g} hours",
            "It is still in the inbox: it has neither succeeded nor become a dead letter.\n"
            f"See {format_pointer(settings, '/inbox', 'celery -A yourapp harness inbox')}",
            1,
            build_url(settings, "/inbox"),
        )


def _stuck_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    settings = harness.settings
    groups = harness.store.waiting.count_by_task(session, settings.service, Wait.broker, ALL_TENANTS)
    if groups and -seconds_until(session, min(group.since for group in groups)) > STUCK_AFTER:
        count = sum(group.jobs for group in groups)
        yield Alert(
            "stuck",
            "urgent",
            f"{settings.service}: {pluralize(count, 'message')}{_or_more(groups)} cannot be published",
            "The broker is unavailable, lacks their queue or rejects them. They are kept, and the relay keeps trying.\n"
            f"See {format_pointer(settings, '/jobs?state=stuck', 'celery -A yourapp harness inbox --state stuck')}",
            count,
            build_url(settings, "/jobs?state=stuck"),
        )


def _retry_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    settings = harness.settings
    if settings.alert_retrying is None:
        return
    open_ = harness.store.get(Alerts).open(session, settings.service)
    limit = max(MAX_COUNTED, 2 * settings.alert_retrying)
    groups = harness.store.waiting.count_by_task(session, settings.service, Wait.attempt, ALL_TENANTS, limit)
    counts = {group.task: group.jobs for group in groups}
    or_more = _or_more(groups, limit)
    alerted = {key.partition(":")[2]: row["count"] for key, row in open_.items() if key.startswith("retrying:")}
    if or_more:  # the retries of other tasks may hide those of one that has an alert
        counts |= {task: max(jobs, counts.get(task, 0)) for task, jobs in alerted.items()}
    for task in sorted(counts, key=lambda task: task not in alerted)[:MAX_CAUSES]:
        # The count dips whenever retries are running, so an open alert stays until it has halved.
        if counts[task] * (2 if task in alerted else 1) >= settings.alert_retrying:
            path = f"/jobs?{urlencode({'state': 'retrying', 'task': task})}"
            command = f"celery -A yourapp harness inbox --state retrying --task {quote(task)}"
            yield Alert(
                f"retrying:{task}",
                settings.alert_severity.get(task, "urgent"),
                f"{task}: {pluralize(counts[task], 'job')}{or_more} failing and being retried",
                "What to do: fix the cause, or pause the job before its attempts run out.\n"
                f"See {format_pointer(settings, path, command)}",
                counts[task],
                build_url(settings, path),
            )


def _or_more(groups: Iterable[Any], limit: int = MAX_COUNTED) -> str:
    """Mark the counts of `count_by_task` if it stopped counting."""
    return " or more" if sum(group.jobs for group in groups) >= limit else ""


def _queue_alerts(harness: Runtime) -> list[Alert] | None:
    """Return an alert for each slow queue, or None if the broker does not say."""
    settings = harness.settings
    if settings.alert_latency is None:
        return []
    system = Admin(harness, Identity.superuser("alerts")).system
    queues = system.queue_states(system.workers())
    if any(queue.depth is None for queue in queues):
        return None
    return [
        Alert(
            f"queue:{queue.name}",
            "urgent",
            f"{settings.service}: the queue {queue.name} {'has no worker' if queue.is_unattended else 'is slow'}",
            "What to do: start more workers for it, or look for long-running jobs.\n"
            f"See {format_pointer(settings, '/', 'celery -A yourapp harness status')}",
            queue.depth or 0,
            build_url(settings, "/"),
        )
        for queue in queues
        if queue.is_slower_than(settings.alert_latency)
    ]


def _heartbeat_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    """Alert on processes whose heartbeats stopped. `harness check` reports those that never ran."""
    settings = harness.settings
    ages: dict[tuple[str, str], float] = {}
    for seen in harness.store.heartbeats.seen(session, settings.service):
        name = {RELAY: "", RECEIVER: parse_receiver_name(seen.name)[0]}.get(seen.role, seen.name)
        ages[seen.role, name] = min(seen.age, ages.get((seen.role, name), seen.age))
    every = {"harness.prune": settings.prune_every, "harness.replay": settings.replay_every}
    means = {
        RELAY: "Retries, replays and enqueued jobs are not sent. Start a worker, or a relay.",
        RECEIVER: "The messages of its source are not ingested. Start a worker, or a receiver.",
        BEAT: "Scheduled tasks are not running; watch processes cover only maintenance. Start beat.",
    }
    for (role, name), age in ages.items():
        usual = every.get(name) if role == BEAT else 0.0
        if role not in means or usual is None or age <= 3 * usual + SILENT_AFTER:
            continue
        yield Alert(
            f"silent:{role}:{name}".rstrip(":"),
            "urgent",
            f"{settings.service}: no {role} is running{f' for {name}' if name else ''}",
            f"{means[role]}\nSee {format_pointer(settings, '/system', 'celery -A yourapp harness check')}",
            1,
            build_url(settings, "/system"),
        )


def needs_current_workers(harness: Runtime) -> bool:
    """Return whether the app has jobs with options that older releases ignore."""
    return any(spec.unique or spec.limits for spec in harness.jobs().values())


def _release_alerts(session: Session, harness: Runtime) -> Iterator[Alert]:
    """Alert on workers and relays of a release that ignores options which this app, or another worker's, uses."""
    settings = harness.settings
    is_affected = needs_current_workers(harness) or "older" in harness.store.get(Alerts).open(session, settings.service)
    if is_affected and (outdated := find_outdated(session, settings.schema_name, settings.service)):
        yield Alert(
            "older",
            "urgent",
            f"{settings.service}: an older release ignores unique= and limits=",
            f"It runs as {', '.join(outdated[:5])}.\nWhat to do: {UPGRADE_ORDER}",
            len(outdated),
            build_url(settings, "/system"),
        )


def _severity(settings: Settings, cause: Cause) -> str:
    named = settings.alert_severity
    if cause.reason is Reason.revoked and cause.reason not in named:
        return "off"  # a cancellation is deliberate, whatever the severity of its task's failures
    for name in (cause.consumer, cause.task, str(cause.reason)):
        if name in named:
            return named[name]
    return "urgent"


def _see(settings: Settings, cause: Cause) -> str:
    which = f"--task {quote(cause.task)} --reason {cause.reason} --fingerprint {quote(cause.fingerprint)}"
    command = f"celery -A yourapp harness dead-letters causes {which}"
    return f"See {format_pointer(settings, f'/causes/{cause.id}', command)}"


# -- delivery ----------------------------------------------------------------------------------------------------------

#: The running sender threads of each app, by channel.
_sending: "WeakKeyDictionary[Runtime, dict[str, threading.Thread]]" = WeakKeyDictionary()


def deliver(harness: Runtime, timeout: float = DELIVERY_TIMEOUT) -> dict[str, int]:
    """Send due messages, one thread per channel, and count those `sent` and `failed` within the timeout."""
    settings = harness.settings
    sending = _sending.setdefault(harness, {})
    free = {each.label: each for each in settings.alerts if each.label not in sending}
    with harness.database.begin("alerts_lease") as session:
        due = harness.store.get(Alerts).lease(session, settings.service, free)
    counts: Counter[str] = Counter(sent=0, failed=0)
    for label in {delivery.channel for delivery in due}:
        mine = [delivery for delivery in due if delivery.channel == label]
        thread = threading.Thread(target=_send_all, args=(harness, free[label], mine, counts), daemon=True)
        sending[label] = thread
        thread.start()
    end = time.monotonic() + timeout
    for thread in list(sending.values()):
        thread.join(max(0.0, end - time.monotonic()))
    return dict(counts)


def _send_all(harness: Runtime, channel: AlertChannel, deliveries: list[Notification], counts: Counter[str]) -> None:
    """Send messages in order. Defer the rest if the channel is down or the lease is running out."""
    end = time.monotonic() + LEASE / 2
    down = None
    try:
        for delivery in deliveries:
            reference = None
            error = down
            is_tried = down is None and time.monotonic() < end
            if is_tried:
                reference, error = _attempt(channel, delivery)
                down = error if error is not None and error.is_down else None
            with harness.database.begin("alerts_sent") as session:
                if is_tried and error is None:
                    harness.store.get(Alerts).sent(session, delivery, reference)
                else:
                    pause = uniform(*WAIT.window(delivery.attempts)) if error else 0.0
                    pause = max(pause, error.after if error else 0.0)
                    why = str(error) if error else None
                    harness.store.get(Alerts).failed(session, delivery, why, pause, tried=is_tried)
            if is_tried:
                counts["failed" if error else "sent"] += 1
                harness.events.emit(AlertSent(channel.label, error is not None, harness.settings.service))
    except Exception as error:  # they are resent with the same keys when the lease expires
        log.warning("alerts: cannot record deliveries to %s: %s", channel.label, error)
    finally:
        _sending.get(harness, {}).pop(channel.label, None)


def _attempt(channel: AlertChannel, delivery: Notification) -> tuple[str | None, NotSent | None]:
    """Send one message. Return the channel's reference for the alert, or the error."""
    try:
        return send(channel, delivery), None
    except NotSent as error:
        found = error
    except Exception as error:
        log.exception("alerts: unexpected error in channel %s", channel.label)
        found = NotSent(type(error).__name__)
    log.warning("alert %d not sent to %s, attempt %d: %s", delivery.alert_id, channel.label, delivery.attempts, found)
    return None, found
