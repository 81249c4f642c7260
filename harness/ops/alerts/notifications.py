"""Bring the stored alerts up to date with the conditions found, and decide which notifications to queue."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.core.quoting import escape
from harness.core.text import bounded, with_app
from harness.ops.alerts.alert import SEVERITIES, Alert, find_causes, sort_causes_first
from harness.ops.alerts.channels import get_events
from harness.ops.alerts.queries import ALL, CLOSED, OPENED, UPDATED, Alerts
from harness.runtime import Runtime
from harness.settings import AlertChannel

#: Minimum seconds between updates of an alert.
UPDATE_EVERY = 60.0
#: Minimum seconds between chat messages about an alert that grows slowly.
CHAT_UPDATE_EVERY = 900.0
#: Seconds that a symptom has to end after its cause, before it is sent by itself.
SETTLE = 120.0


def reconcile(session: Session, harness: Runtime, found: Iterable[Alert], kinds: Collection[str]) -> None:
    """Reconcile the open alerts with `found` and queue notifications.

    An alert is closed only if the prefix of its subject is in `kinds`.
    """
    alerts = harness.store.get(Alerts)
    service = harness.settings.service
    open_ = alerts.open(session, service)
    wanted = sort_causes_first(_escape(alert) for alert in found if alert.severity != "off")
    current = {alert.subject: alert for alert in wanted if not alert.is_pending}
    for subject, alert in current.items():
        if (row := open_.get(subject)) is None:
            number = alerts.begin(session, service, subject, alert.severity, alert.title, alert.count)
            if alert.is_tentative:
                alerts.explain(session, number, None, SETTLE)
        elif (row["severity"], row["title"], row["count"]) != (alert.severity, alert.title, alert.count):
            if alert.count < row["count"]:
                alerts.keep_peak(session, row["id"])
            alerts.change(session, row["id"], alert.severity, alert.title, alert.count)
    resolved = [row for subject, row in open_.items() if subject not in current and subject.partition(":")[0] in kinds]
    for row in resolved:
        alerts.end(session, row["id"])
    if current:
        notifier = _Notifier(session, harness)
        for alert in current.values():
            notifier.notify(alert, find_causes(alert, wanted))
    if resolved:
        _queue_resolutions(session, harness, resolved)


def _escape(alert: Alert) -> Alert:
    """Keep the names of tasks, queues, workers and entries from adding lines or control characters."""
    title = bounded(escape(" ".join(alert.title.split())), 200)
    return replace(alert, title=title, lines=tuple(escape(with_app(line)) for line in alert.lines))


class _Notifier:
    """Queues the notifications of one pass. Give it each cause before its symptoms."""

    def __init__(self, session: Session, harness: Runtime) -> None:
        self.session = session
        self.settings = harness.settings
        self.alerts = harness.store.get(Alerts)
        self.now: datetime = session.execute(select(func.now())).scalar_one()
        self.rows = self.alerts.open(session, self.settings.service)
        self.muted = self.alerts.muted(session, self.settings.service)
        self.notified = self.alerts.get_notifications(session, [row["id"] for row in self.rows.values()])

    def notify(self, alert: Alert, causes: list[Alert]) -> None:
        """Queue a notification for each channel that has heard neither of the alert's current state nor of a cause."""
        row = self.rows[alert.subject]
        channels = [channel for channel in self.settings.alerts if get_events(channel)]
        informed = [each for each in channels if any(self._covers(cause, alert, each) for cause in causes)]
        explained_by = next((cause.subject for cause in causes if not cause.is_pending), None)
        if informed or explained_by != row["explained_by"]:
            self.alerts.explain(self.session, row["id"], explained_by, SETTLE if informed else None)
        if self._is_silenced(alert):
            return
        is_settling = not informed and (row["held_until"] or self.now) > self.now
        for channel in channels:
            before = self._get_notified(alert)
            if (channel.label, OPENED) not in before:
                if channel not in informed and not is_settling:
                    self._queue(alert, channel, OPENED)
            elif UPDATED in get_events(channel):
                last = before.get((channel.label, UPDATED)) or before[channel.label, OPENED]
                if _needs_update(channel, alert.count, last["count"], last["age"]):
                    self._queue(alert, channel, UPDATED)

    def _covers(self, cause: Alert, symptom: Alert, channel: AlertChannel) -> bool:
        """Return whether the channel is told of `cause`, or soon will be, at the severity of `symptom` or above."""
        if cause.is_pending:
            # A cause may be pending again and again, and must not hide its symptom for ever.
            longest = timedelta(seconds=(self.settings.alert_unattended or 0.0) + 2 * SETTLE)
            is_told = not self._is_silenced(cause) and self.now - self.rows[symptom.subject]["opened_at"] < longest
            severity = cause.severity
        else:
            opened = self._get_notified(cause).get((channel.label, OPENED))
            is_told = opened is not None and opened["error"] is None
            severity = opened["severity"] if opened else "off"
        return is_told and SEVERITIES.index(severity) >= SEVERITIES.index(symptom.severity)

    def _is_silenced(self, alert: Alert) -> bool:
        quiet = self.settings.alert_quiet
        is_quiet = quiet is not None and quiet.cover(self.now) and alert.severity != "urgent"
        return is_quiet or alert.is_muted or not self.muted.isdisjoint((ALL, alert.subject))

    def _get_notified(self, alert: Alert) -> Mapping[tuple[str, str], Any]:
        return self.notified.get(self.rows[alert.subject]["id"], {})

    def _queue(self, alert: Alert, channel: AlertChannel, event: str) -> None:
        service = self.settings.service
        number = self.rows[alert.subject]["id"]
        content = {name: getattr(alert, name) for name in ("subject", "severity", "title", "count", "url")}
        content |= {"service": service, "at": self.now.isoformat(), "text": "\n".join(alert.lines)}
        self.alerts.queue_notification(self.session, service, number, channel.label, event, content)
        self.notified |= self.alerts.get_notifications(self.session, [number])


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
    return str(row["peak_title"] if (row["peak"] or 0) > row["count"] else row["title"])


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
    "older": "Every worker and relay enforces them.",  # 0.12 may have left this alert open
    "hung": "Its runs have ended, or show progress again.",
    "missed": "It has succeeded, or was paused, changed or removed.",
    "unattended": "The queue has a worker, or is empty or paused.",
    "backlog": "It delays no periodic task any more.",
    "broker": "The broker answers again.",
    "evicted": "The broker has another policy, or has restarted its count. Evicted messages do not return.",
    "unserved": "A process takes the rows, or they are gone.",
    "audit": "The seals match again.",
}
