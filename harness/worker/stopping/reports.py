"""Report the state of a stopped task, and describe it on its dead letter."""

import logging
import time
from dataclasses import replace
from enum import Enum, auto
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from celery import states
from celery.worker import state as worker_state
lazy from celery.worker.request import Request

from harness.db.timeouts.orphans import OwnTransaction
from harness.failures.failure import Failure, Kind

log = logging.getLogger("harness")

MAY_HAVE_COMMITTED = "Its last statement may have committed."
#: Seconds for which a worker remembers a surviving statement. That is longer than `harness cancel --terminate` waits.
_SURVIVOR_LIFETIME = 60.0


class Statements(Enum):
    """The state of a stopped task's statements."""

    #: Each was found and has ended, or the task was a greenlet that was not waiting for a driver.
    ended = auto()
    #: One had not answered its cancel request.
    running = auto()
    #: The process did not answer, none was found, or one belongs to a thread that may not be the task's.
    unknown = auto()


class StopReport(NamedTuple):
    """The state of a task when it is stopped."""

    statements: Statements = Statements.unknown
    #: Its result was stored and its callbacks were sent, so only its hooks were left.
    has_succeeded: bool = False
    #: A job's open transaction.
    transaction: OwnTransaction | None = None
    #: A job has sent a task that waits for its commit.
    has_sent: bool = False

    @property
    def has_survivor(self) -> bool:
        """Whether a statement is running and may still commit. A job's open transaction is rolled back."""
        return self.statements is Statements.running and self.transaction is None


_reports: WeakKeyDictionary[Any, StopReport] = WeakKeyDictionary()


class Survivors:
    """The terminated requests whose statement was not seen to end, and may still commit."""

    def __init__(self) -> None:
        self._noted_at: dict[Any, float] = {}

    def add(self, request: Request) -> None:
        self._forget_old()
        self._noted_at[request] = time.monotonic()

    def list_recent(self) -> list[Any]:
        self._forget_old()
        return [*self._noted_at]

    def _forget_old(self) -> None:
        for request, noted_at in self._noted_at.copy().items():
            if time.monotonic() - noted_at > _SURVIVOR_LIFETIME:
                self._noted_at.pop(request, None)


def has_succeeded(frames: list[FrameType]) -> bool:
    """Return whether the outermost task of a stack has succeeded. Celery's tracer measures its run time `T` then."""
    tracers = [frame.f_locals for frame in frames if frame.f_code.co_name == "trace_task" and "T" in frame.f_locals]
    return bool(tracers) and tracers[-1].get("state") == states.SUCCESS and tracers[-1]["T"] is not None


def save_report(pid: int, report: StopReport) -> None:
    """Keep a report for the request that a pool process or greenlet is running."""
    for request in worker_state.active_requests.copy():
        if request.worker_pid == pid:
            # A job that has begun to clean up after SIGTERM no longer knows its transaction.
            _reports[request] = report._replace(transaction=report.transaction or get_report(request).transaction)


def get_report(request: Request) -> StopReport:
    """Return the report on a request. One that has not been stopped has nothing to report."""
    return _reports.get(request, StopReport(Statements.ended))


def add_doubt(request: Request, failure: Failure) -> Failure:
    """Return a stopped request's failure, with a warning unless its statements are known to have ended."""
    if get_report(request).statements is Statements.ended or failure.kind not in (Kind.timed_out, Kind.revoked):
        return failure
    return replace(failure, message=f"{failure.message.removesuffix('.')}. {MAY_HAVE_COMMITTED}")


def log_surviving_statement(owner: str) -> None:
    log.warning(
        "A statement of %s had not ended when the task was stopped, and may still commit. "
        "Look for it in pg_stat_activity before you replay the task.",
        owner,
    )
