"""The harness's work in a beat process: its heartbeat, its view of the workers' queues, lost runs and alerts."""

import logging
import threading
import time

from sqlalchemy import text

from harness.core.errors import ConfigError
from harness.ops.lost_runs import list_reaping_routines
from harness.ops.routines import Routine, start_routines
from harness.relay.catalog import PUBLISH_EVERY
from harness.runtime import Runtime
from harness.store.monitoring.activity import MAX_LISTED, Activity
from harness.store.monitoring.heartbeats import BEAT, BEAT_ITSELF, EVERY, WATCH
from harness.store.state import ALIVE
lazy from harness.ops.alerts.stand_in import start_stand_in  # loads most operations

log = logging.getLogger("harness")

#: Seconds for which a beat that has just started waits to learn which queues have workers.
FIRST_REPORT_TIMEOUT = 5.0
#: The heartbeat pauses while the scheduler is this many seconds late for a maintenance task.
STALLED_AFTER = 5.0


class BeatReporter:
    """Talks to PostgreSQL in a thread, so that an outage delays no scheduled task."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        #: The queues that workers consume, or None if that is unknown.
        self._consumed: set[str] | None = None
        self._has_tried = threading.Event()
        #: The monotonic time at which the scheduler started or reached a maintenance task. None if it has no such task.
        self._progressed_at: float | None = None

    def start(self, stop: threading.Event) -> None:
        """Report until `stop` is set, and stand in for the watch process."""
        try:
            settings = self.harness.settings
        except ConfigError as error:
            log.warning("Beat cannot report that it is running, and may be taken for stopped: %s", error)
            self._has_tried.set()
            return
        routines = (Routine("heartbeat", EVERY, self._report), *list_reaping_routines(self.harness))
        start_routines(self.harness, stop, routines, BEAT)
        if settings.alerts:
            start_stand_in(self.harness, stop, BEAT)

    def record_progress(self) -> None:
        """Note that the scheduler is still working through its schedule."""
        self._progressed_at = time.monotonic()

    def is_unread(self, queue: str) -> bool:
        """Return whether it is known that no worker of the service consumes `queue`."""
        self._has_tried.wait(FIRST_REPORT_TIMEOUT)
        self._has_tried.set()
        consumed = self._consumed
        return consumed is not None and queue not in consumed

    def _is_stalled(self) -> bool:
        """Return whether the scheduler has stopped, as on a dead connection, although its process lives."""
        settings = self.harness.settings
        every = min(filter(None, (settings.replay_every, settings.prune_every)), default=None)
        if every is None or self._progressed_at is None:
            return False
        return time.monotonic() - self._progressed_at > every + STALLED_AFTER

    def _report(self, harness: Runtime) -> None:
        service = harness.settings.service
        activity = Activity(harness.settings.schema_name)
        # Not every worker reports. Unless a watch process does the maintenance, the slower catalog counts too.
        query = f"""
            SELECT status -> 'queues' FROM {activity.workers}
            WHERE service = :service AND seen_at > now() - interval '{ALIVE} s'
            OR service = :service || '/tasks' AND seen_at > now() - interval '{2 * PUBLISH_EVERY} s' AND :lacks_watch"""
        try:
            with harness.database.begin("beat_heartbeat", idle_timeout=EVERY) as session:
                if not self._is_stalled():
                    harness.store.heartbeats.touch(session, service, BEAT, BEAT_ITSELF)
                if not activity.exists(session):
                    return
                heartbeats = harness.store.heartbeats.seen(session, service)
                lacks_watch = not any(seen.role == WATCH and seen.age <= ALIVE for seen in heartbeats)
                lists = [*filter(None, session.scalars(text(query), {"service": service, "lacks_watch": lacks_watch}))]
            is_complete = all(len(queues) < MAX_LISTED for queues in lists)
            self._consumed = {name for queues in lists for name in queues} if is_complete else None
        finally:
            self._has_tried.set()
