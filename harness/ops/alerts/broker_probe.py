"""Find out whether the broker accepts connections, without waiting for a slow one."""

import logging
import math
import threading
import time
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from harness.brokers.postgresql import is_postgresql
from harness.core.tracers import untraced
from harness.runtime import Runtime
from harness.worker.reporting.queues import BROKER_TIMEOUT

log = logging.getLogger("harness.alerts")

#: Seconds allowed for a connection to each of the broker's addresses.
CONNECT_TIMEOUT = 5.0
#: Seconds for which a successful connection shows that the broker is up.
VALID_FOR = 45.0


@dataclass(slots=True)
class _Probe:
    thread: threading.Thread | None = None
    connected_at: float = -math.inf


_probes: WeakKeyDictionary[Runtime, _Probe] = WeakKeyDictionary()


def is_broker_reachable(harness: Runtime) -> bool:
    """Return whether the broker has just accepted a connection. One that takes long counts in the next call."""
    if is_postgresql(harness.app.conf):
        return True
    probe = _probes.setdefault(harness, _Probe())
    if probe.thread is None or not probe.thread.is_alive():
        probe.thread = threading.Thread(target=_connect, args=(harness, probe), name="harness-broker", daemon=True)
        probe.thread.start()
    probe.thread.join(BROKER_TIMEOUT)
    return time.monotonic() - probe.connected_at < VALID_FOR


@untraced()
def _connect(harness: Runtime, probe: _Probe) -> None:
    try:
        with harness.app.connection_for_read(connect_timeout=CONNECT_TIMEOUT) as connection:
            connection.ensure_connection(max_retries=len(connection.alt), interval_start=0, interval_step=0)
            connection.channel()
            probe.connected_at = time.monotonic()
    except Exception as error:  # each transport has its own
        log.debug("Cannot connect to the broker: %s", type(error).__name__)
