"""End the prefork process that runs a task, without harming the process's other tasks.

The pool reports the exit like any other. Only then is a job's dead letter written and are its leases released.
"""

import os
import select
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from billiard.common import TERM_SIGNAME
from celery.worker import state as worker_state

from harness.worker.request import JobRequest
from harness.worker.suspension import Suspender

#: Seconds between SIGTERM, which lets the task's `finally` blocks run, and SIGKILL.
GRACE = 5.0
#: Seconds for a process to stop, and for a reply that it has written to arrive.
SETTLE = 0.05


class Termination:
    """The termination of one request that a prefork process has accepted."""

    def __init__(self, consumer: Any, request: Any, suspender: Suspender) -> None:
        self._suspender = suspender
        self.consumer = consumer
        self.request = request
        self.pid = request.worker_pid
        submitted = consumer.pool._pool._cache.copy().values()
        #: The pool's record of the request, or of its bundle.
        self._result = next((each for each in submitted if self.pid in each.worker_pids() and not each.ready()), None)

    def start(self) -> bool:
        """Send SIGTERM now and SIGKILL later. Return False if the task has ended."""
        with self._stopped() as is_running:
            if is_running:
                if not isinstance(self.request, JobRequest):
                    worker_state.revoked.add(self.request.id)  # as Celery's `revoke` does
                self.request.terminate(self.consumer.pool, TERM_SIGNAME.removeprefix("SIG"))
                self.consumer.timer.call_after(GRACE, self._escalate)
        return is_running

    def _escalate(self) -> None:
        with self._stopped() as is_running:
            if is_running and isinstance(self.request, JobRequest):
                self.request.terminate(self.consumer.pool, "KILL")
            elif is_running:  # Celery has announced the revocation already
                self.consumer.pool.terminate_job(self.pid, signal.SIGKILL)

    def is_running(self) -> bool:
        """Return whether the process still runs the task."""
        if self._result is None or self._result.ready():
            return False
        # Celery forgets a plain task when it signals it. A job may have left a bundle that is still running.
        is_active = self.request in worker_state.active_requests and self.request.worker_pid == self.pid
        return is_active or not isinstance(self.request, JobRequest)

    @contextmanager
    def _stopped(self) -> Iterator[bool]:
        """Yield whether the process still runs the task, whose statements and child processes have then been ended.

        The process is held still, so it cannot move on to the next task.
        """
        if not self.is_running():
            yield False
            return
        with self._suspender.suspend(self.pid) as suspension:
            if not suspension.is_answered:
                self._send(signal.SIGSTOP)
            try:
                time.sleep(SETTLE)
                self._handle_replies()
                if is_running := self.is_running():
                    suspension.end_statements()
                    suspension.end_children()
                yield is_running
            finally:
                self._send(signal.SIGCONT)

    def _send(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def _handle_replies(self) -> None:
        """Do the event loop's work for this process. A pool without an event loop has a thread for it."""
        pool = self.consumer.pool._pool
        poll = select.poll()
        end = time.monotonic() + SETTLE
        for pipe, process in getattr(pool, "_fileno_to_outq", {}).items():
            if process.pid == self.pid:
                poll.register(pipe, select.POLLIN)
        while self.is_running() and (ready := poll.poll(0)):
            pool.handle_result_event(ready[0][0])
            if time.monotonic() > end:  # the pipe of a dead process is always readable
                break
