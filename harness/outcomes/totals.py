"""This worker's counts of runs, until it has reported them. Both jobs and tracked tasks count here."""

import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from harness.core.text import bounded
from harness.outcomes.counts import RunCounts, observe

#: With this many unreported counts, as after a long outage, later runs are added to the last minute that has any.
MAX_COUNTS = 5000
#: The header that names a message's entry in the beat schedule. django-celery-beat sets it too.
BEAT_ENTRY = "periodic_task_name"
#: Marks a run of an entry that an operator has started, which does not move its schedule.
RUN_NOW = "harness_run_now"
#: Maximum number of entries whose success is kept until it is stored.
MAX_ENTRIES = 100_000
#: The number of successes after which a task's longest one says how long it may take.
MIN_RUNS = 3


@dataclass(frozen=True, slots=True)
class Successes:
    """New `longest` durations in seconds by task, and the task and name of the beat `entries` that have succeeded."""

    longest: dict[str, float] = field(default_factory=dict)
    entries: set[tuple[str, str]] = field(default_factory=set)
    #: The successes of each task. A worker counts only its first `MIN_RUNS`.
    runs: Counter[str] = field(default_factory=Counter, compare=False)


class TaskTotals:
    """Counts by minute, task and queue. Thread-safe."""

    def __init__(self) -> None:
        self._counts: dict[tuple[int, str, str], RunCounts] = {}
        self._minute = 0
        self._longest: dict[str, float] = {}
        self._runs: Counter[str] = Counter()
        self._unsaved = Successes()
        self._lock = threading.Lock()

    def add(
        self,
        task: str,
        outcome: Literal["completed", "retried", "failed"],
        seconds: float | None = None,
        headers: Mapping[str, Any] = {},
        *,
        queue: str = "",
        wait: float | None = None,
    ) -> None:
        """Count one run. Pass `seconds` and the message's `headers` if the task has returned."""
        with self._lock:
            if seconds is not None and (task not in self._longest or seconds > self._longest[task]):
                self._longest[task] = self._unsaved.longest[task] = seconds
            if seconds is not None and self._runs[task] < MIN_RUNS:
                self._runs[task] += 1
                self._unsaved.runs[task] += 1
            self._add_entry(task, headers)
            if len(self._counts) < MAX_COUNTS:
                self._minute = int(time.time() // 60)
            if (counts := self._counts.get((self._minute, task, queue))) is None:
                if len(self._counts) >= 2 * MAX_COUNTS:
                    return
                counts = self._counts[self._minute, task, queue] = RunCounts(queue=queue)
            setattr(counts, outcome, getattr(counts, outcome) + 1)
            if wait is not None:
                observe(counts.waits, wait)
            if seconds is not None:
                counts.timed += 1
                counts.seconds += seconds
                observe(counts.durations, seconds)

    def add_entry(self, task: str, headers: Mapping[str, Any]) -> None:
        """Record the success of a run's beat entry, if it has one, without counting the run."""
        with self._lock:
            self._add_entry(task, headers)

    def _add_entry(self, task: str, headers: Mapping[str, Any]) -> None:
        # A beat without the harness names no entry. The empty name then stands for all of the task's.
        if (BEAT_ENTRY in headers or "celery_beat_task" in headers) and len(self._unsaved.entries) < MAX_ENTRIES:
            self._unsaved.entries.add((task, bounded(str(headers.get(BEAT_ENTRY) or ""), 1000)))

    def take_counts(self) -> dict[tuple[int, str, str], RunCounts]:
        """Return and forget the counts. Their keys are the minute since the epoch, the task and the queue."""
        with self._lock:
            taken = self._counts
            self._counts = {}
        return taken

    def take_successes(self) -> Successes:
        """Return and forget the successes that have yet to be stored."""
        with self._lock:
            taken, self._unsaved = self._unsaved, Successes()
        return taken

    def put_back(self, taken: Successes) -> None:
        """Keep successes that could not be stored."""
        with self._lock:
            new = self._unsaved
            self._unsaved = Successes(taken.longest | new.longest, taken.entries | new.entries, taken.runs + new.runs)

    def clear(self) -> None:
        """Start again from zero."""
        with self._lock:
            self._longest = {}
            self._runs.clear()
            self._unsaved = Successes()
            self._counts = {}


TASK_TOTALS = TaskTotals()
