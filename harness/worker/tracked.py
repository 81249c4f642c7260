"""The interface through which the worker and `harness://` reach tracking."""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(slots=True, weakref_slot=True)
class RunCopy:
    """The columns of a row in `tracked_runs` that are not part of its message.

    Attributes:
        id: Unique per execution. Task IDs are not: Celery neither deduplicates them nor changes them for a retry.
        letter_id: The dead letter that this run replays, if any.
        is_stored: Whether `harness://` has written the row, together with the task's acknowledgement.
        delete_soon: Asks `harness://` to delete the row with its next acknowledgement, if there is one.
        is_deleted: Whether it has done so.
    """

    id: str
    service: str
    worker: str
    task: str
    job_id: str
    attempt: int
    letter_id: int | None
    is_stored: bool = field(default=False, kw_only=True)
    delete_soon: Callable[[RunCopy], None] | None = field(default=None, kw_only=True, repr=False, compare=False)
    is_deleted: bool = field(default=False, kw_only=True)


class Tracked:
    """The request of a tracked task. `harness.features.tracking` implements it."""

    @property
    def has_row(self) -> bool:
        """Whether `tracked_runs` lists this run until it finishes."""
        raise NotImplementedError

    def before_early_ack(self) -> RunCopy:
        """Return the row to store as `harness://` deletes the message. The transport owns it until the task starts."""
        raise NotImplementedError
