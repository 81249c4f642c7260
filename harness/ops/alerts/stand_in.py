"""Evaluate and send alerts from beat or the `console` command, while no watch process is running."""

import logging
import threading

from harness.ops.alerts.alerter import watch_alerts
from harness.ops.alerts.channels import find_obstacle, get_events
from harness.ops.alerts.processes import is_watched
from harness.ops.routines import Routine, start_routines
from harness.runtime import Runtime

log = logging.getLogger("harness.alerts")

#: Seconds between two looks for a watch process.
EVERY = 5.0


def start_stand_in(harness: Runtime, stop: threading.Event, process: str) -> None:
    """Start a thread that stands in until `stop` is set, if `process` can send to any alert channel."""
    channels = []
    for channel in harness.settings.alerts:
        if obstacle := find_obstacle(channel):
            log.warning("%s cannot send alerts to %s while no worker is running: %s", process, channel.label, obstacle)
        else:
            channels.append(channel)

    def stand_in(_: Runtime) -> None:
        with harness.database.begin("alerts_peek") as session:
            heartbeats = harness.store.heartbeats.seen(session, harness.settings.service)
        if not is_watched(heartbeats):
            watch_alerts(harness, channels=channels)

    # A process that can tell nobody of an incident must let the heartbeat stop.
    if any(get_events(channel) for channel in channels):
        harness.app.finalize()  # now, because two threads that do so can deadlock
        start_routines(harness, stop, (Routine("alerts", EVERY, stand_in),), process)
