"""Keep the prefork pool and its processes from waiting for each other needlessly. Other pools are left alone."""

import inspect
import logging
import os
import select
import signal
import time
from collections.abc import Callable
from typing import Any

log = logging.getLogger("harness")

#: Seconds to wait at shutdown for pool processes to accept the tasks already sent to them.
ACCEPT_TIMEOUT = 2.0


def detect_dead_processes(pool: Any, hub: Any) -> None:
    """Make a prefork pool detect a dead process promptly.

    The pool checks when the process's pipe closes. The exit status is often not available yet, and the next check is up
    to 5 seconds later.
    """
    inner: Any = getattr(pool, "_pool", None)
    usual = getattr(inner, "maintain_pool", None)
    if usual is None or "maintain_pool" in vars(inner):
        return

    def maintain_pool(again: float = 0.01) -> None:
        usual()
        # The pipe has closed, so the pool no longer watches this child but has not reaped it.
        if again < 5 and any(getattr(child, "_sentinel_poll", 0) is None for child in inner._pool):
            hub.call_later(again, maintain_pool, 2 * again)

    inner.maintain_pool = maintain_pool


def feed_idle_processes(pool: Any, hub: Any) -> None:
    """Write the tasks that have been submitted to idle processes now.

    The pool would do so at the end of the event loop's next iteration, after the parent has dealt with the broker.
    """
    inner: Any = getattr(pool, "_pool", None)
    if getattr(inner, "outbound_buffer", None) and hub is not None and hub.consolidate_callback is not None:
        hub.consolidate_callback([*inner._all_inqueues - inner._busy_workers])


def wait_until_accepted(pool: Any, is_acknowledged: Callable[[str], bool]) -> None:
    """Wait until prefork processes have accepted the tasks already sent to them, and end those that take too long.

    At shutdown the pool forgets unaccepted tasks. A process that has received one still runs it, and then waits 30
    seconds for the parent to read the result.

    Args:
        is_acknowledged: Returns whether no broker would deliver this task again. Its process is never ended.
    """
    inner: Any = getattr(pool, "_pool", None)
    if not hasattr(inner, "_fileno_to_outq"):
        return
    end = time.monotonic() + ACCEPT_TIMEOUT
    while unaccepted := [job for job in [*inner._cache.values()] if _is_on_its_way(job)]:
        for job in unaccepted if time.monotonic() > end else ():
            if not is_acknowledged(job.correlation_id):
                _end_unless_accepted(inner, job)
        _hear_processes(inner)


def _is_on_its_way(job: Any) -> bool:
    return job._write_to is not None and not job._accepted and job._write_to.is_alive()


def _hear_processes(inner: Any) -> bool:
    """Handle what the pool's processes send within a moment, and return whether there was anything."""
    poll = select.poll()
    for pipe in inner._fileno_to_outq:
        poll.register(pipe, select.POLLIN)
    ready = [pipe for pipe, events in poll.poll(50) if events & select.POLLIN]
    for pipe in ready:
        inner.handle_result_event(pipe)
    return bool(ready)


def _end_unless_accepted(inner: Any, job: Any) -> None:
    """Kill a task's process, which is held still meanwhile. It reports a task as accepted before it runs it."""
    process = job._write_to
    os.kill(process.pid, signal.SIGSTOP)
    while _hear_processes(inner):
        pass
    if job._accepted:
        os.kill(process.pid, signal.SIGCONT)
        return
    log.warning("Process %d has not accepted task %s, so its message is returned.", process.pid, job.correlation_id)
    job.discard()
    inner._processes -= 1  # or the pool would start another
    process._controlled_termination = True
    os.kill(process.pid, signal.SIGKILL)
    process.join(ACCEPT_TIMEOUT)


def end_interrupted_writes(pool: Any) -> None:
    """Terminate the processes that have been sent only part of a task.

    A cold shutdown waits for the pool in its signal handler, so the event loop would never send the rest.
    """
    for job in [*getattr(getattr(pool, "_pool", None), "_cache", {}).values()]:
        writer = job._writer() if hasattr(job, "_writer") else None
        if writer and job._write_to and inspect.getgeneratorstate(writer) != inspect.GEN_CLOSED:
            job._write_to.terminate()
            job._write_to.inq._writer.close()  # or the pool would block on the full pipe to send its sentinel
