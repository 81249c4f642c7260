"""The thread that follows pauses and the election for a worker's main process, with one query a second."""

import logging
import threading
import time
from contextlib import suppress

from harness.core.text import masked
from harness.core.tracers import untraced
from harness.db.native_threads import call_blocking
from harness.db.timeouts.silence import DETECTOR
from harness.runtime import Runtime
from harness.worker.pauses import EVERY, KNOWN
from harness.worker.sidecars.election import Candidate, get_roles
from harness.worker.sidecars.supervisor import Supervisor

log = logging.getLogger("harness")

#: Seconds without a successful poll after which PostgreSQL counts as unavailable.
UNAVAILABLE_AFTER = 10.0
#: Seconds after which a poll counts as an outage, which would also have held up the sidecars.
SLOW_POLL = 3.0
#: Seconds that a stopping worker waits to give up its leases.
RESIGN_TIMEOUT = 2.0


class Poller:
    """Keep the known pauses current, and run the sidecars for which this worker is elected.

    This is a thread and not a timer, because the event loop stands still during a broker outage or a solo pool's task.
    """

    def __init__(self, harness: Runtime, candidate: Candidate, supervisor: Supervisor) -> None:
        self.harness = harness
        self.candidate = candidate
        self.supervisor = supervisor
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="harness-poller", daemon=True)
        self._answered_at = time.monotonic()
        self._failures = 0
        self._error = ""

    @untraced()
    def prepare(self) -> None:
        """Poll once and fork the sidecars. Call before the worker starts any thread or consumes."""
        self._poll(is_starting=True)
        DETECTOR.end_idle_thread()
        self.supervisor.run_only(self.candidate.elected_roles, may_fork=True)
        self.supervisor.fork_standbys(get_roles(self.harness))

    def start(self) -> None:
        """Start the elected sidecars that are threads, and start polling."""
        self.supervisor.run_only(self.candidate.elected_roles)
        self._thread.start()

    def stop(self) -> None:
        """Stop the sidecars, then hand over to other workers."""
        self.supervisor.close()
        self._stop.set()
        if not self._thread.ident:  # the worker failed before it had started its threads
            self._thread.start()
        self._thread.join(RESIGN_TIMEOUT)

    def describe_outage(self) -> str | None:
        """Return why PostgreSQL is unavailable, or None if it answers. One error may be just a stale connection."""
        silence = time.monotonic() - self._answered_at
        if self._failures > 1:
            return self._error
        return f"no response for {silence:.0f} s" if silence > UNAVAILABLE_AFTER else None

    @untraced()
    def _run(self) -> None:
        began = time.monotonic()  # before the wait, since a task that holds the GIL also holds up the threads
        while not self._stop.wait(EVERY):
            call_blocking(self._poll)
            try:
                if self._failures or time.monotonic() - began > EVERY + SLOW_POLL:
                    self.supervisor.reset_timeouts()
                self.supervisor.run_only(self.candidate.elected_roles)
                self.candidate.failing = self.supervisor.failing_roles
            except Exception:
                log.exception("Could not start or stop a sidecar; retrying.")
            began = time.monotonic()
        with suppress(Exception):  # the leases expire
            call_blocking(self._resign)

    def _poll(self, *, is_starting: bool = False) -> None:
        try:
            with self.harness.shared.acquire(urgent=True):
                polled = self.candidate.read()
                if polled.pauses is not None:
                    KNOWN.update(polled.pauses)
                self.candidate.follow(polled.leases, is_starting=is_starting)
        except Exception as error:
            self._failures += 1
            self._error = masked(str(getattr(error, "orig", error)).strip().partition("\n")[0])[:300]
            if self._failures == 2 or self._failures % 300 == 0:
                log.warning("Could not read the pauses and the election; retrying: %s", self._error)
        else:
            self._answered_at = time.monotonic()
            self._failures = 0

    def _resign(self) -> None:
        with self.harness.shared.acquire(urgent=True):
            self.candidate.resign()
