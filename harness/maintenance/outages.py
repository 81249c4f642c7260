"""Decide how long a maintenance task waits for PostgreSQL. It occupies one of the application's pool processes."""

import logging
import threading
import time
from collections.abc import Callable

import tenacity
from sqlalchemy.exc import DBAPIError

from harness.core.forks import PerProcess
from harness.core.task_names import ALERT, PRUNE, SEAL
from harness.core.text import masked
from harness.db.errors import DatabaseUnavailable, is_lock_timeout
from harness.db.native_threads import call_blocking
from harness.db.timeouts.deadlines import limit_lock_waits, time_limit
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import EVERY, WATCH

log = logging.getLogger("harness")

Counts = dict[str, int]

#: Seconds for which a scheduled run waits for the server's first answer, and for each lock.
ANSWER_TIMEOUT = 3.0
LOCK_WAIT = 1.0
#: After a run has given up, the next ones are skipped for this multiple of the time that it has waited.
PAUSE_FACTOR = 5
#: The tasks whose work every watch process does all the time.
_WATCHED = (ALERT, SEAL)


class ScheduledRuns:
    """Runs that beat has sent. They give up quickly in an outage, because the next run repeats their work."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._resume_at = 0.0
        #: Held while a task runs. Runs that outlast their interval would otherwise fill a pool of threads or greenlets.
        self._locks: PerProcess[dict[str, threading.Lock]] = PerProcess(dict)

    def call(self, task: str, run: Callable[[], Counts]) -> Counts:
        """Return the counts of `run`, or none if it is needless or impossible. A healthy run may take any time."""
        began = time.monotonic()
        lock = self._locks.get().setdefault(task, threading.Lock())
        if began < self._resume_at or not lock.acquire(blocking=False):
            return {}

        def run_impatiently() -> Counts:
            with limit_lock_waits(LOCK_WAIT):
                return run()

        try:
            if call_blocking(self._reach_server) and task in _WATCHED:
                return {}
            # Pruning would block gevent for long. The other tasks are short, and may use the greenlets' sockets.
            return call_blocking(run_impatiently) if task == PRUNE else run_impatiently()
        except (DatabaseUnavailable, DBAPIError) as error:
            if isinstance(error, DBAPIError) and not is_lock_timeout(error):
                raise
            now = time.monotonic()
            self._resume_at = now + PAUSE_FACTOR * min(now - began, ANSWER_TIMEOUT)
            reason = masked(str(getattr(error, "orig", error)).partition("\n")[0])[:300]
            log.warning("%s gave up, because PostgreSQL is unavailable (%s). Its next run catches up.", task, reason)
            return {}
        finally:
            lock.release()

    def _reach_server(self) -> bool:
        """Return whether a watch process is running. Raise DatabaseUnavailable unless the server answers promptly."""
        # The first attempt may only discover that an idle connection was closed long ago.
        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(DatabaseUnavailable),
            stop=tenacity.stop_after_attempt(2) | tenacity.stop_after_delay(ANSWER_TIMEOUT / 3),
            reraise=True,
        )
        return retrying(self._is_watched)

    def _is_watched(self) -> bool:
        harness = self.harness
        with time_limit(ANSWER_TIMEOUT), limit_lock_waits(LOCK_WAIT), harness.database.begin("heartbeat") as session:
            heartbeats = harness.store.heartbeats.seen(session, harness.settings.service)
        return any(each.role == WATCH and each.age < 2 * EVERY for each in heartbeats)


def retry_during_outage(harness: Runtime, run: Callable[[], Counts]) -> Counts:
    """Call `run` for a caller that expects it to be done, retrying during a short outage."""
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(DatabaseUnavailable),
        wait=tenacity.wait_random_exponential(multiplier=0.5, max=10),
        stop=tenacity.stop_after_delay(harness.settings.timeouts.outage_hold),
        reraise=True,
    )
    return retrying(run)
