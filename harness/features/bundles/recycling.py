"""Make `worker_max_tasks_per_child` count jobs. The pool itself counts a whole bundle as one task."""

from __future__ import annotations

import sys
from typing import Any

from billiard import current_process
from billiard.pool import EX_RECYCLE


class TaskQuota:
    """The number of tasks this pool process may still start after the current one."""

    remaining = sys.maxsize

    def install(self) -> None:
        """Exit this pool process once the quota is used up. Call before its work loop starts.

        billiard has no hook between two tasks, so this wraps the function that waits for the next one.
        """
        worker: Any = getattr(current_process(), "_target", None)
        if not getattr(worker, "maxtasks", None):
            return
        self.remaining = worker.maxtasks
        wait = worker.wait_for_job

        def wait_for_job() -> Any:
            if self.remaining <= 0:
                sys.exit(EX_RECYCLE)
            if task := wait():
                self.remaining -= 1
            return task

        worker.wait_for_job = wait_for_job


QUOTA = TaskQuota()
