"""Measure how soon ordering keys need the relay again, so that it rests only for as long as they can afford.

A key's next job is published only after the last has ended, so each of its jobs may have to wait for a rest. That
would slow down a few keys with idle workers. It hardly matters to keys whose jobs spend much longer in a queue.
"""

from collections.abc import Iterable
from typing import NamedTuple

#: The most that a rest may add to the time between two jobs of a key, as a share of that time.
REST_SHARE = 0.1
#: Seconds after which a key that has not come back is forgotten.
REMEMBER_FOR = 1.0


class _LastJob(NamedTuple):
    """When a key's last job was published, and how many seconds that was after the one before it."""

    published_at: float
    interval: float


class KeyPace:
    """The ordering keys that one relay has published lately. Times are monotonic."""

    def __init__(self) -> None:
        self._keys: dict[str, _LastJob] = {}
        self._noted_at = 0.0

    def note(self, keys: Iterable[str], now: float) -> None:
        """Note that a pass has published a job of each of `keys`."""
        recent = {key: last for key, last in self._keys.items() if now - last.published_at < REMEMBER_FOR}
        # If a key is not among these, any earlier job of it was published before all of them.
        oldest = min((last.published_at for last in recent.values()), default=now)
        for key in keys:
            previous = recent[key].published_at if key in recent else oldest
            recent[key] = _LastJob(now, now - previous)
        self._keys = recent
        self._noted_at = now

    def find_longest_rest(self) -> float:
        """Return the seconds of rest that the fastest key can afford. A key that is overdue has become slower."""
        intervals = (max(last.interval, self._noted_at - last.published_at) for last in self._keys.values())
        return REST_SHARE * min(intervals, default=0.0)
