"""The harness's work in a beat process: its heartbeat, its view of the workers' queues, and the stand-in."""

import logging
import threading

from sqlalchemy import text

from harness.core.errors import ConfigError
from harness.ops.routines import Routine, start_routines
from harness.relay.catalog import PUBLISH_EVERY
from harness.runtime import Runtime
from harness.store.activity import MAX_LISTED, Activity
from harness.store.heartbeats import BEAT, BEAT_ITSELF, EVERY, WATCH
from harness.store.state import ALIVE

log = logging.getLogger("harness")

#: Seconds for which a beat that has just started waits to learn which queues have workers.
FIRST_REPORT_TIMEOUT = 5.0


class BeatReporter:
    """Talks to PostgreSQL in a thread, so that an outage delays no scheduled task."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        #: The queues that workers consume, or None if that is unknown.
        self._consumed: set[str] | None = None
        self._has_tried = threading.Event()

    def start(self, stop: threading.Event) -> None:
        """Report until `stop` is set, and stand in for the watch process."""
        try:
            settings = self.harness.settings
        except ConfigError as error:
            log.warning("Beat cannot report that it is running, and may be taken for stopped: %s", error)
            self._has_tried.set()
            return
        start_routines(self.harness, stop, (Routine("heartbeat", EVERY, self._report),), BEAT)
        if settings.alerts:
            from harness.ops.alerts.stand_in import start_stand_in  # loads most operations

            start_stand_in(self.harness, stop, BEAT)

    def is_unread(self, queue: str) -> bool:
        """Return whether it is known that no worker of the service consumes `queue`."""
        self._has_tried.wait(FIRST_REPORT_TIMEOUT)
        self._has_tried.set()
        consumed = self._consumed
        return consumed is not None and queue not in consumed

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
