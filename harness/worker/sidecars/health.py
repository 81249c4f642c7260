"""Judge from its pulses and exits whether a sidecar is doing its work."""

import json
import math
import os
import time
from contextlib import suppress

from harness.worker.reporting.counters import Pipe

#: Seconds that a new sidecar may take to import the app, in addition to its timeout.
STARTUP = 60.0
#: Seconds for which a crash or a failure counts against a worker.
MEMORY = 60.0
#: Seconds of silence beyond its timeout after which a sidecar is replaced. Broker and database timeouts are shorter.
HUNG_AFTER = 60.0
#: The most seconds between a crash and the next start.
MAX_BACKOFF = 15.0
#: The fewest seconds between two pulses.
PULSE_EVERY = 0.5


class Pulse:
    """Tell the worker that its sidecar has made a pass of its loop, and whether that succeeded."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._due = {True: 0.0, False: 0.0}

    def __call__(self, succeeded: bool = True) -> None:
        if (now := time.monotonic()) >= self._due[succeeded]:
            self._due[succeeded] = now + PULSE_EVERY
            with suppress(BrokenPipeError):  # the worker has died
                self._pipe.write(json.dumps([os.getpid(), succeeded]).encode())


class SidecarHealth:
    """The record of one role on one worker. All times are monotonic seconds.

    Args:
        timeout: The time without a successful pass after which the sidecar is failing.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        #: Whether the latest process has got as far as its loop.
        self.has_passed = False
        #: The time of the last pass and of the last successful one, or infinity while no process is running.
        self._passed_at = self._succeeded_at = math.inf
        self._crashes: list[float] = []
        #: The time until which a process that has ended counts as failing, unless a new one succeeds.
        self._failing_until = -math.inf

    def note_start(self, now: float) -> None:
        self.has_passed = False
        self._passed_at = now + STARTUP
        self._succeeded_at = now + STARTUP

    def note_pass(self, now: float, *, succeeded: bool) -> None:
        if succeeded or not self.has_passed:
            self._succeeded_at = now
        if succeeded:
            self._failing_until = -math.inf
        self.has_passed = True
        self._passed_at = now

    def note_stop(self, now: float) -> None:
        if self.is_failing(now):
            self._failing_until = now + MEMORY
        self._passed_at = self._succeeded_at = math.inf

    def note_crash(self, now: float) -> None:
        self.note_stop(now)
        self._crashes = [*self._get_recent_crashes(now), now]

    def reset_timeout(self, now: float) -> None:
        """Count the silence from `now`."""
        self._passed_at, self._succeeded_at = max(self._passed_at, now), max(self._succeeded_at, now)

    def is_failing(self, now: float) -> bool:
        """Return whether another worker would probably do better."""
        is_stalled = now - self._succeeded_at > self._timeout
        return is_stalled or now < self._failing_until or len(self._get_recent_crashes(now)) > 1

    def is_hung(self, now: float) -> bool:
        """Return whether the process must be replaced."""
        return now - self._passed_at > self._timeout + HUNG_AFTER

    def may_start(self, now: float) -> bool:
        """Return whether the wait after a crash is over. It doubles from the second crash on."""
        crashes = self._get_recent_crashes(now)
        return not crashes or now >= crashes[-1] + min(2 ** (len(crashes) - 1) - 1, MAX_BACKOFF)

    def _get_recent_crashes(self, now: float) -> list[float]:
        return [moment for moment in self._crashes if now - moment < MEMORY]
