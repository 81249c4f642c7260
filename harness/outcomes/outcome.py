"""The five outcomes of a delivery, and the events that report what happened."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from harness.failures.failure import Failure, Reason
from harness.failures.frames import Stack

_log = logging.getLogger("harness")

# A delivery ends in exactly one of these. Each is proof that its transaction has committed.


class Times(NamedTuple):
    """Seconds that an attempt spent waiting for the fence, in the handler, and committing."""

    fence: float
    handler: float
    commit: float


@dataclass(frozen=True, slots=True)
class Completed:
    """The handler's writes and the fence were committed. `result` is the handler's return value."""

    result: object = None
    attempt: int = 1
    times: Times | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Duplicate:
    """The job already finished at `ended`, so nothing ran. `result` is the original result, if it was stored."""

    result: object = None
    ended: datetime | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Stale:
    """The delivery was dropped because the job is now in the inbox or, if `dead`, a dead letter.

    `conflict` means that the delivery has different arguments and already has its own dead letter.
    """

    dead: bool = False
    conflict: bool = False


@dataclass(frozen=True, slots=True)
class Deferred:
    """The job waits in the inbox for `delay` seconds, after `attempt` has failed."""

    attempt: int
    delay: float
    failure: Failure
    spends_attempt: bool


@dataclass(frozen=True, slots=True)
class Dead:
    """The job became dead letter `dead_letter_id` after `attempts` attempts.

    `job_id` is set if the dead letter has a different job ID than the delivery, as after a conflict.
    """

    reason: Reason
    attempts: int
    failure: Failure
    dead_letter_id: int
    job_id: str | None = None


@dataclass(frozen=True, slots=True)
class Expired(Dead):
    """The job expired and was dropped, as `on_expired="drop"` asks. There is no dead letter: `dead_letter_id` is 0."""


Outcome = Completed | Duplicate | Stale | Deferred | Dead
"""The outcome of a delivery."""


class Events:
    """Dispatch events to the log, Sentry and other subscribers, always after the commit."""

    def __init__(self) -> None:
        self._subscribers: tuple[Callable[[Event], None], ...] = ()

    def subscribe(self, fn: Callable[[Event], None]) -> None:
        """Register a subscriber. Registering it again has no effect.

        Args:
            fn: Called with each later event.
        """
        if fn not in self._subscribers:
            self._subscribers = (*self._subscribers, fn)

    def emit(self, event: Event) -> None:
        """Call every subscriber. An exception is logged and affects neither the other subscribers nor the job.

        Args:
            event: The event to pass to each subscriber.
        """
        for fn in self._subscribers:
            try:
                fn(event)
            except Exception:
                from harness.core.django_connections import close_broken_django_connections

                _log.exception("a subscriber failed on %s; the job is unaffected", type(event).__name__)
                close_broken_django_connections()


@dataclass(frozen=True)
class Event:
    """Base class of all events."""


@dataclass(frozen=True, kw_only=True)
class JobEvent(Event):
    """Base class of events about one job. `attempt` counts from 1, and `task` is the Celery task name, if known."""

    service: str
    consumer: str
    job_id: str
    task: str = ""
    attempt: int = 1
    correlation_id: str | None = None


@dataclass(frozen=True, kw_only=True)
class JobCompleted(JobEvent):
    """The job committed after running for `seconds`."""

    seconds: float


@dataclass(frozen=True, kw_only=True)
class JobDuplicate(JobEvent):
    """The delivery was deduplicated: the job had already finished."""


@dataclass(frozen=True, kw_only=True)
class JobStale(JobEvent):
    """The delivery was dropped: the job is now in the inbox or, if `is_dead`, has failed for good."""

    is_dead: bool = field(default=False, compare=False, repr=False)


@dataclass(frozen=True, kw_only=True)
class JobExpired(JobEvent):
    """The job expired before it started, and was dropped without a dead letter."""


@dataclass(frozen=True, kw_only=True)
class JobDeferred(JobEvent):
    """The job was rescheduled to run in `delay` seconds because of an error of type `error_type`.

    `location` is the application's file, line and function in which the error arose, if there is one.
    """

    delay: float
    error_type: str
    location: str | None = field(default=None, compare=False)
    message: str = field(default="", compare=False, repr=False)


@dataclass(frozen=True, kw_only=True)
class JobDead(JobEvent):
    """The job became the dead letter `dead_letter_id`.

    `is_expected` marks an error in a tracked task's `throws`, which is logged at INFO. `location` is as for
    `JobDeferred`, and `frames` lists the application's calls that led there, outermost first.
    """

    reason: Reason
    dead_letter_id: int
    error_type: str
    message: str
    fingerprint: str
    traceback: str
    is_expected: bool = False
    location: str | None = field(default=None, compare=False)
    frames: str | None = field(default=None, compare=False)

    # The frames for Sentry. Subscribers serialise an event with `asdict`, `vars` or pickle, which skip this slot.
    __slots__ = ("_stack",)

    def __getstate__(self) -> dict[str, object]:
        return vars(self)


def attach_stack(event: JobDead, stack: Stack) -> JobDead:
    """Keep the failure's frames with this event, and return it. A copy does not have them."""
    object.__setattr__(event, "_stack", stack)
    return event


def get_stack(event: JobDead) -> Stack:
    """Return the frames that `attach_stack` has kept, if any."""
    return getattr(event, "_stack", ())


@dataclass(frozen=True, kw_only=True)
class MessageReceived(JobEvent):
    """A source ingested a message into the inbox. `age` is the number of seconds since it was sent, if known."""

    source: str
    age: float | None = field(default=None, compare=False)


@dataclass(frozen=True, kw_only=True)
class MessageDuplicate(JobEvent):
    """A source received a duplicate message. `state` is the existing job's state: waiting, done or dead."""

    source: str
    state: str


@dataclass(frozen=True, kw_only=True)
class Reclaimed(Event):
    """A stream receiver claimed `reclaimed` unacknowledged entries from other consumers since its last report.

    `reprocessed_ok` were ingested and `reprocessed_fail` became dead letters. `dead_lettered` counts all of the
    source's entries that became dead letters.
    """

    service: str
    source: str
    reclaimed: int
    reprocessed_ok: int
    reprocessed_fail: int
    dead_lettered: int


@dataclass(frozen=True)
class Replayed(Event):
    """A dead letter was replayed by `actor`."""

    dead_letter_id: int
    actor: str
    service: str = ""


@dataclass(frozen=True)
class Discarded(Event):
    """A dead letter was discarded by `actor`."""

    dead_letter_id: int
    actor: str
    service: str = ""


@dataclass(frozen=True)
class Relayed(Event):
    """The relay published `count` jobs. `delays` are the seconds since each was due, subject to clock skew."""

    count: int
    service: str = ""
    delays: tuple[float, ...] = field(default=(), compare=False)


@dataclass(frozen=True)
class AlertSent(Event):
    """An alert was sent to `channel`. `failed` is true if the channel did not accept it."""

    channel: str
    failed: bool = False
    service: str = ""


@dataclass(frozen=True)
class Swept(Event):
    """An automatic replay sweep finished. The fields count its dead letters by result."""

    replayed: int
    not_yet: int
    surfaced: int
    failed: int
    service: str = ""


@dataclass(frozen=True)
class Pruned(Event):
    """`count` expired rows were deleted from `table`. Dead letters are reported per `tenant`."""

    table: str
    count: int
    service: str = ""
    tenant: str | None = None
