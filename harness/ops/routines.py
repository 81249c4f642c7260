"""Run functions at intervals, in a process that must outlive their errors."""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from harness.core.django_connections import close_broken_django_connections
from harness.core.tracers import untraced
from harness.db.errors import DatabaseUnavailable
from harness.runtime import Runtime
from harness.worker.sidecars.threads import bypass_django_pools

log = logging.getLogger("harness")


@dataclass(frozen=True, slots=True)
class Routine:
    """A function that runs at an interval of `every` seconds. Its errors are logged."""

    name: str
    every: float
    run: Callable[[Runtime], object]


def start_routines(harness: Runtime, stop: threading.Event, routines: tuple[Routine, ...], process: str) -> None:
    """Call `run_routines` in a thread of its own."""

    def run() -> None:
        bypass_django_pools()
        run_routines(harness, stop, routines, process)

    threading.Thread(target=run, name=f"harness-{routines[0].name}", daemon=True).start()


@untraced()
def run_routines(harness: Runtime, stop: threading.Event, routines: tuple[Routine, ...], process: str) -> None:
    """Run the routines in turn until `stop` is set. `process` names the caller in the log."""
    due = dict.fromkeys(routines, 0.0)
    failures: Counter[Routine] = Counter()
    while not stop.is_set():
        routine = min(routines, key=lambda each: due[each])
        if stop.wait(max(0.0, due[routine] - time.monotonic())):
            return
        try:
            routine.run(harness)
            failures[routine] = 0
        except Exception as error:
            failures[routine] += 1
            _log(process, routine, error, failures[routine])
        close_broken_django_connections()
        due[routine] = time.monotonic() + routine.every


def _log(process: str, routine: Routine, error: Exception, failures: int) -> None:
    """Log the 1st, 10th and every 100th consecutive failure."""
    if failures not in (1, 10) and failures % 100:
        return
    if isinstance(error, DatabaseUnavailable):
        log.warning("%s: %s is postponed, PostgreSQL is unavailable: %s", process, routine.name, error)
    else:
        log.error("%s: %s failed; retrying every %g s", process, routine.name, routine.every, exc_info=error)
