"""Alert when a Redis broker has evicted keys under a policy that includes its queues."""

import logging
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from harness.brokers.messages import is_redis
from harness.core.text import pluralize
from harness.core.tracers import untraced
from harness.ops.alerts.alert import Alert
from harness.ops.alerts.processes import CONNECT_TIMEOUT
from harness.runtime import Runtime
from harness.worker.reporting.queues import BROKER_TIMEOUT

log = logging.getLogger("harness")

EVICTED = "evicted"


@dataclass(slots=True)
class _Reading:
    thread: threading.Thread | None = None
    #: The last reply to INFO, or None if the last request has failed.
    info: Mapping[str, Any] | None = None


_readings: WeakKeyDictionary[Runtime, _Reading] = WeakKeyDictionary()


def find_eviction_alerts(harness: Runtime) -> list[Alert] | None:
    """Return the alert if there is one, or None if the broker does not say. A late answer counts in the next call.

    The count starts when Redis does, so it includes the messages that were evicted while no worker was running. The
    `volatile-` policies evict only keys that expire, which queues never do.
    """
    if not is_redis(harness.app.conf):
        return []
    reading = _readings.setdefault(harness, _Reading())
    if reading.thread is None or not reading.thread.is_alive():
        reading.thread = threading.Thread(target=_read, args=(harness, reading), name="harness-evictions", daemon=True)
        reading.thread.start()
    reading.thread.join(BROKER_TIMEOUT)
    if (info := reading.info) is None:
        return None
    policy, count = str(info.get("maxmemory_policy")), int(info.get("evicted_keys", 0))
    if not (count and policy.startswith("allkeys-")):
        return []
    lines = (
        f"What it means: under maxmemory-policy {policy}, a key can be a whole queue. Its jobs leave no dead letter.",
        "What to do: CONFIG SET maxmemory-policy noeviction, and set it in redis.conf too. Then send again what has "
        "not run, under the same IDs.",
    )
    settings = harness.settings
    title = f"{settings.service}: the broker has evicted {pluralize(count, 'key')}, so jobs may be lost"
    alert = Alert(EVICTED, "urgent", title, lines, count)
    return [alert.with_link(settings, "/system", "celery -A yourapp harness check")]


@untraced()
def _read(harness: Runtime, reading: _Reading) -> None:
    try:
        with harness.app.connection_for_read(connect_timeout=CONNECT_TIMEOUT) as connection:
            connection.ensure_connection(max_retries=len(connection.alt), interval_start=0, interval_step=0)
            reading.info = connection.default_channel.client.info()
    except Exception as error:  # an outage has its own alert, and `check` reports a user that may not run INFO
        reading.info = None
        log.debug("Cannot read the broker's evictions: %s", type(error).__name__)
