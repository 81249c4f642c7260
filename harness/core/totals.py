"""Per-task totals of this worker, which it reports to the console. Both jobs and tracked tasks count here."""

import threading
from typing import Literal

#: The order of a task's totals. `timed` is the number of runs whose `seconds` are known.
FIELDS = ("completed", "retried", "failed", "timed", "seconds")
#: Maximum number of tasks that are counted.
MAX_TASKS = 1000


class TaskTotals:
    """Running totals by task name. Thread-safe."""

    def __init__(self) -> None:
        self._totals: dict[str, list[float]] = {}
        self._lock = threading.Lock()

    def add(self, task: str, outcome: Literal["completed", "retried", "failed"], seconds: float | None = None) -> None:
        """Count one run."""
        with self._lock:
            if (totals := self._totals.get(task)) is None:
                if len(self._totals) >= MAX_TASKS:
                    return
                totals = self._totals[task] = [0] * len(FIELDS)
            totals[FIELDS.index(outcome)] += 1
            if seconds is not None:
                totals[3] += 1
                totals[4] += seconds

    def snapshot(self) -> dict[str, list[float]]:
        """Return a copy of the totals, in the order of `FIELDS`."""
        with self._lock:
            return {task: [*totals] for task, totals in self._totals.items()}

    def clear(self) -> None:
        """Start again from zero."""
        with self._lock:
            self._totals.clear()


TASK_TOTALS = TaskTotals()
