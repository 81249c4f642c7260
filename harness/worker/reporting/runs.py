"""Describe a finished run of a job or tracked task to the worker's run listeners, in its main process."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

lazy from celery.worker.request import Request

from harness.brokers.messages import HANDED_BACK, QUEUED_AT, REPLAY, TENANT, header_string

log = logging.getLogger("harness")


class RunOutcome(StrEnum):
    """How a run has ended."""

    completed = "completed"
    swallowed = "swallowed"
    """A tracked task logged an exception and then returned normally."""
    retried = "retried"
    failed = "failed"
    postponed = "postponed"
    """A job raised `NotReady`."""
    requeued = "requeued"
    """A tracked task's message went back to the broker."""
    ignored = "ignored"
    """A tracked task raised `Ignore`, as `replace()` does."""
    revoked = "revoked"
    expired = "expired"
    """The message expired and was dropped. A job that leaves a dead letter instead has `failed`."""


class RunError(NamedTuple):
    """The class and the unmasked message of the exception that has ended a run.

    `is_expected` marks an error that a tracked task lists in `throws`, or has set with `update_state()`.
    """

    type: str
    message: str
    is_expected: bool = False


@dataclass(slots=True)
class FinishedRun:
    """One run. Treat it as immutable, and keep it only briefly: it holds the message. Times are Unix timestamps.

    Attributes:
        attempt: Counts from 1.
        sent: None if the message has no send time.
        due: When this attempt could first have started, or None if that is unknown.
        started: None if the task was never called, as when it was revoked while it waited.
        result: Celery's shortened `repr` of the return value, or None if the task did not return.
        request: Celery's request.
        error: Set if the run has failed, was retried or has swallowed an exception.
    """

    task: str
    id: str
    attempt: int
    queue: str
    worker: str
    outcome: RunOutcome
    is_job: bool
    sent: float | None
    due: float | None
    started: float | None
    finished: float
    result: str | None
    #: A lost run has only a stand-in.
    request: Any
    error: RunError | None = None

    @property
    def wait(self) -> float | None:
        """The seconds from `due` to `started`. The sender's clock may be ahead, so it is at least 0."""
        return None if self.due is None or self.started is None else max(0.0, self.started - self.due)

    @property
    def duration(self) -> float | None:
        """The seconds from `started` to `finished`."""
        return None if self.started is None else max(0.0, self.finished - self.started)

    @property
    def headers(self) -> Mapping[str, Any]:
        """The message's headers, in either of Celery's protocols."""
        headers: Mapping[str, Any] = self.request.request_dict
        return headers

    @property
    def parent(self) -> str | None:
        return header_string(self.headers.get("parent_id"))

    @property
    def root(self) -> str | None:
        return header_string(self.headers.get("root_id"))

    @property
    def tenant(self) -> str | None:
        return header_string(self.headers.get(TENANT))

    @property
    def args(self) -> Any:
        """The decoded positional arguments, unmasked. A malformed message may have any value here."""
        return self.request.args

    @property
    def kwargs(self) -> Any:
        """The decoded keyword arguments, like `args`."""
        return self.request.kwargs


RunListener = Callable[[FinishedRun], None]
"""Called once for each finished run, possibly from several threads at once. It must not block."""


def notify(listeners: Sequence[RunListener], run: FinishedRun) -> None:
    """Call each listener. An exception affects neither the other listeners nor the task."""
    for listener in listeners:
        try:
            listener(run)
        except Exception:
            log.exception("A run listener failed on %s[%s]. The task is unaffected.", run.task, run.id)


def read_queued_at(headers: Mapping[str, Any]) -> float | None:
    """Return the send time of a plain task's message, or None if it has no plausible one."""
    sent = headers.get(QUEUED_AT)
    return sent if isinstance(sent, float) and 0 < sent < 2**33 else None


def find_due_time(request: Request, sent: float | None, eta: float | None) -> float | None:
    """Return when a message became due. A replayed or redelivered one still has the times of an earlier run."""
    headers = request.request_dict
    is_repeated = REPLAY in headers or HANDED_BACK in headers or headers.get("redelivered")
    if sent is None or is_repeated or request.delivery_info.get("redelivered"):
        return None
    return sent if eta is None else max(sent, eta)
