"""The values that `harness.status()` and `harness.cancel()` return."""

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Any, NamedTuple

from harness.failures.failure import Failure, Kind
from harness.failures.failure_records import FailureRecord
from harness.outcomes.state import JobState


class Cancellation(StrEnum):
    """The result of `harness.cancel()`, equal to `cancelled`, `requested`, `too_late` or `terminated`."""

    cancelled = "cancelled"
    """Nothing that the job wrote after its last checkpoint will commit."""
    requested = "requested"
    """The job is running and may still finish. It stops at its next `job.progress()`, and is not retried."""
    too_late = "too_late"
    """The job had already succeeded or failed."""
    terminated = "terminated"
    """With `terminate=True`: the job was stopped by a signal to its process, and is a dead letter."""


class Frame(NamedTuple):
    """One call in the stack of a running job."""

    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f'File "{self.file}", line {self.line}, in {self.function}'


class Progress(NamedTuple):
    """The arguments of a call to `job.progress()`, as the named tuple `(done, total, message)`."""

    done: float
    total: float | None = None
    message: str = ""

    @property
    def fraction(self) -> float | None:
        """The completed share from 0 to 1, or None without a total."""
        return min(self.done / self.total, 1.0) if self.total else None


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A snapshot of one job.

    Attributes:
        progress: The last report of its latest attempt.
        result: The return value of a job that is done, as decoded from JSON.
        error: The type and message of the latest failure, unless the job is done.
        waiting_for: For a waiting job: "worker", "schedule", "retry", "pause", "ordering_key", "sender" for the
            transaction that sent it, "broker" if the broker does not accept its message, or the name of a lock or
            limit, such as "lock:account:7".
        attempts: The attempts so far, including one that is running.
        worker: The worker of the latest attempt.
        started_at: When the first attempt started.
        cancel_requested: Whether an unfinished job has been asked to stop.
        dead_letter_id: The dead letter of a job that failed, was cancelled or is being replayed.
        merged_into: For a unique job that was merged, the ID of its survivor, which the other fields describe.
    """

    job_id: str
    task: str
    consumer: str
    state: JobState
    tenant: str | None = None
    progress: Progress | None = None
    result: Any = None
    error: str | None = None
    waiting_for: str | None = None
    attempts: int = 0
    worker: str | None = None
    started_at: datetime | None = None
    finished_at: datetime | None = None
    cancel_requested: bool = False
    dead_letter_id: int | None = None
    merged_into: str | None = None

    @property
    def is_finished(self) -> bool:
        """Whether the job is done, failed or cancelled."""
        return self.state not in (JobState.waiting, JobState.running)


def build_cancellation_failure(message: str) -> Failure:
    """Return the failure that the dead letter of a cancelled job records."""
    return Failure(Kind.revoked, "Cancelled", message)


def is_cancellation(failure: FailureRecord) -> bool:
    """Return whether a recorded failure comes from `cancel()`, as opposed to Celery's `revoke`."""
    return (failure["kind"], failure["error_type"]) == (Kind.revoked, "Cancelled")
