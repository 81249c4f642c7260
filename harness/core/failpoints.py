"""Named points at which tests can inject a fault. See `harness.testing.failpoints`."""

from collections.abc import Callable

#: Called with each fail point and the job ID ("" if unknown). Set only by tests.
watcher: Callable[[str, str], None] | None = None


def failpoint(point: str, job_id: str = "") -> None:
    """Notify the test watcher, if any, that `point` was reached.

    A transaction named "verdict" has the points "before verdict", "verdict written" and "verdict committed".
    """
    if watcher is not None:
        watcher(point, job_id)
