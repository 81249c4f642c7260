"""End the prefork process that runs a task, without harming the process's other tasks.

The pool reports the exit like any other. Only then is a job's dead letter written and are its leases released.
"""

import signal
from collections.abc import Callable

from billiard.common import TERM_SIGNAME
from celery.worker import state as worker_state
from celery.worker.consumer import Consumer
from celery.worker.request import Request

from harness.db.timeouts import cancel
from harness.worker.request import JobRequest
from harness.worker.stopping import descendants
from harness.worker.stopping.listener import StopStep
from harness.worker.stopping.reports import Survivors
from harness.worker.stopping.suspension import Delays, Suspender, find_result, handle_replies, run_in_timer

#: Seconds between SIGTERM, which lets the task's `finally` blocks run, and SIGKILL.
GRACE = 5.0
#: Seconds to wait for the statements of a task that is held still.
STATEMENT_TIMEOUT = 2.0


class Termination:
    """The termination of one request that a prefork process has accepted."""

    def __init__(self, consumer: Consumer, request: Request, suspender: Suspender, survivors: Survivors) -> None:
        self._survivors = survivors
        self._suspender = suspender
        self.consumer = consumer
        self.request = request
        self.pid = request.worker_pid
        #: The pool's record of the request, or of its bundle.
        self._result = find_result(consumer.pool._pool, self.pid)

    def start(self) -> bool:
        """Arrange for SIGTERM, and for SIGKILL later. Return False if the task has ended."""
        if is_running := self._is_still_running():
            run_in_timer(self.consumer.timer, self._run())
        return is_running

    def is_running(self) -> bool:
        """Return whether the process still runs the task."""
        if self._result is None or self._result.ready():
            return False
        # Celery forgets a plain task when it signals it. A job may have left a bundle that is still running.
        is_active = self.request in worker_state.active_requests and self.request.worker_pid == self.pid
        return is_active or not isinstance(self.request, JobRequest)

    def _is_still_running(self) -> bool:
        """Like `is_running`, but first read the replies that the process has written."""
        if self.is_running():
            handle_replies(self.consumer.pool._pool, self._result)
        return self.is_running()

    def _run(self) -> Delays:
        yield from self._stop(self._terminate)
        yield GRACE
        if self.is_running():
            yield from self._stop(self._kill)

    def _stop(self, send_signal: Callable[[], None]) -> Delays:
        """End the task's statements and child processes, and signal its process, which cannot move on meanwhile."""
        with self._suspender.suspend(self._result) as suspension:
            yield from suspension.ask(StopStep.hold, cancel.TIMEOUT)
            if self._is_still_running():
                yield from suspension.end_statements(STATEMENT_TIMEOUT if suspension.is_answered else 0.0)
                if suspension.report.has_survivor:
                    self._survivors.add(self.request)
                if suspension.is_answered:
                    yield from suspension.ask(StopStep.end_children, 2 * descendants.GRACE)
            if self._is_still_running():
                send_signal()

    def _terminate(self) -> None:
        if not isinstance(self.request, JobRequest):
            worker_state.revoked.add(self.request.id)  # as Celery's `revoke` does
        self.request.terminate(self.consumer.pool, TERM_SIGNAME.removeprefix("SIG"))

    def _kill(self) -> None:
        if isinstance(self.request, JobRequest):
            self.request.terminate(self.consumer.pool, "KILL")
        else:  # Celery has announced the revocation already
            self.consumer.pool.terminate_job(self.pid, signal.SIGKILL)
