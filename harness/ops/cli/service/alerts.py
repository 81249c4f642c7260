"""The `alerts` commands."""

import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import click

from harness.ops.cli.options import DURATION, actor_option, json_option, limit_option
from harness.ops.cli.output import format_time, pluralize, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, current_harness, fail
from harness.ops.cli.unmatched import report_unmatched
lazy from harness.ops.alerts.channels import NotSent, send
lazy from harness.ops.alerts.queries import OPENED, Notification
lazy from harness.ops.errors import NotFound

ids_argument = click.argument("ids", type=int, nargs=-1, metavar="[ID]...")


@click.group("alerts", epilog=EXIT_CODES)
def alerts() -> None:
    """List, mute and test alerts."""


@alerts.command("list", epilog="Exit codes: 0 success, even if there are none; 1 error; 2 usage error.")
@click.option("--closed", is_flag=True, help="Include resolved alerts.")
@limit_option
@json_option
def list_(closed: bool, limit: int, as_json: bool) -> None:
    """List open and undelivered alerts, newest first.

    Shows the delivery status for each channel.
    """
    found = current_admin().alerting.find(closed=closed, limit=limit)
    if as_json:
        write_json(found)
    elif found:
        write_entries((">id", "since", "alert"), map(_entry, found))
    else:
        write_line("no alerts")


def _entry(alert: dict[str, Any]) -> tuple[Sequence[str], Sequence[str]]:
    cells = (str(alert["id"]), format_time(alert["opened_at"]), alert["title"])
    return cells, [*map(_delivery, alert["deliveries"])] or [_describe_unsent(alert)]


def _describe_unsent(alert: dict[str, Any]) -> str:
    cause = alert.get("explained_by")
    return f"no channel was notified{f': a symptom of {cause}' if cause else ''}"


def _delivery(delivery: dict[str, Any]) -> str:
    what = f"{delivery['channel']}: {delivery['event']}"
    if delivery["sent_at"]:
        return f"{what}, sent"
    if delivery["error"]:
        return f"{what}, not sent after {pluralize(delivery['attempts'], 'attempt')}: {delivery['error']}"
    return f"{what}, pending"


@alerts.command("retry", epilog=EXIT_CODES)
@ids_argument
def retry(ids: tuple[int, ...]) -> None:
    """Resend undelivered notifications now.

    Applies to the given alerts, or to all. They are otherwise retried every few minutes.
    """
    alerting = current_admin().alerting
    counts = {alert_id: alerting.retry([alert_id]) for alert_id in dict.fromkeys(ids)}
    report_unmatched(alert_id for alert_id, count in counts.items() if not count)
    count = sum(counts.values()) if ids else alerting.retry()
    if not count:
        fail("No undelivered notifications.", NO_MATCH)
    write_line(f"{pluralize(count, 'message')} due: the watch process will send them")


@alerts.command("mute", epilog=EXIT_CODES)
@ids_argument
@click.option("--for", "seconds", type=DURATION, required=True, help="The duration: 30m, 2h, 1d.")
@click.option("--reason", required=True, help="The reason, for the audit log.")
@actor_option
def mute(ids: tuple[int, ...], seconds: float, reason: str) -> None:
    """Mute the given alerts, or all alerts, for a time.

    Alerts that are still open are sent when the mute ends.
    """
    _mute(ids, seconds, reason)
    write_line(f"{pluralize(len(ids), 'alert') if ids else 'all alerts'} muted")


@alerts.command("unmute", epilog=EXIT_CODES)
@ids_argument
@actor_option
def unmute(ids: tuple[int, ...]) -> None:
    """Unmute the given alerts, or end a service-wide mute."""
    _mute(ids, 0.0, "ended")
    write_line(f"{pluralize(len(ids), 'alert') if ids else 'the service'} no longer muted")


def _mute(ids: tuple[int, ...], seconds: float, reason: str) -> None:
    try:
        current_admin().alerting.mute(ids, reason, seconds)
    except NotFound as error:
        fail(f"{error} To list alerts: celery -A yourapp harness alerts list", NO_MATCH)


@alerts.command("test", epilog=EXIT_CODES)
@click.argument("channel")
def test(channel: str) -> None:
    """Send a test message to an alert channel.

    Uses this machine's environment and the channels in harness_alerts.
    """
    harness = current_harness()
    channels = {each.label: each for each in harness.settings.alerts}
    if channel not in channels:
        known = f"Channels: {', '.join(channels)}." if channels else "harness_alerts is empty."
        fail(f"harness_alerts has no channel {channel!r}. {known}", NO_MATCH)
    content = {
        "service": harness.settings.service,
        "subject": "test",
        "severity": "normal",
        "title": f"{harness.settings.service}: a test",
        "text": "This is a test alert. No action is needed.",
        "count": 0,
        "url": harness.settings.console_url,
        "at": datetime.now(UTC).isoformat(),
    }
    key = str(uuid.uuid4())
    try:
        reference = send(channels[channel], Notification(0, 0, key, channel, OPENED, key, content, 1, None))
    except NotSent as error:
        fail(f"{channel} did not accept the message: {error}")
    write_line(f"sent to {channel}" + (f": incident {reference}. Resolve it there" if reference else ""))
