"""The five outcomes of a delivery, and the events that report what happened."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from harness.core.failure import Failure, Reason
from harness.deprecated.names import with_old_fields

_log = logging.getLogger(__name__)

# A delivery ends in exactly one of these. Each is proof that its transaction has committed.


class Times(NamedTuple):
    """Seconds that an attempt waited for its fence, worked in the handler, and committed."""

    fence: float
    handler: float
    commit: float


@dataclass(frozen=True, slots=True)
class Completed:
    """The handler's work and the fence are committed. `result` is what the handler returned on this `attempt`."""

    result: object = None
    attempt: int = 1
    times: Times | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Duplicate:
    """The job was done before, at `ended`; this delivery changed nothing. `result`: the first run's, if it was kept."""

    result: object = None
    ended: datetime | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Stale:
    """The inbox owns the job by now or, if it is `dead`, a dead letter does. This delivery is dropped.

    `conflict`: it has another content than the job, and that content has its dead letter already.
    """

    dead: bool = False
    conflict: bool = False


@with_old_fields
@dataclass(frozen=True, slots=True)
class Deferred:
    """The job waits in the inbox for `delay` seconds, after `attempt` has failed."""

    attempt: int
    delay: float
    failure: Failure
    spends_attempt: bool


@with_old_fields
@dataclass(frozen=True, slots=True)
class Dead:
    """The job is the dead letter `dead_letter_id`, after `attempts`.

    `job_id`: the dead letter's, if that is not the delivery's own (a conflict).
    """

    reason: Reason
    attempts: int
    failure: Failure
    dead_letter_id: int
    job_id: str | None = None


Outcome = Completed | Duplicate | Stale | Deferred | Dead
"""How a delivery ends."""


class Events:
    """Passes events to the log, to Sentry and to whoever has subscribed, in that order. Always after the commit."""

    def __init__(self) -> None:
        self._subscribers: tuple[Callable[[Event], None], ...] = ()

    def subscribe(self, fn: Callable[[Event], None]) -> None:
        """Have `fn` called with every event from now on. Subscribing it twice changes nothing."""
        if fn not in self._subscribers:
            self._subscribers = (*self._subscribers, fn)

    def emit(self, event: Event) -> None:
        """Call every subscriber. One that raises is logged; neither the others nor the job notice."""
        for fn in self._subscribers:
            try:
                fn(event)
            except Exception:
                _log.exception("a subscriber failed on %s; the event's outcome stands", type(event).__name__)


@dataclass(frozen=True)
class Event:
    """Anything that happened."""


@dataclass(frozen=True, kw_only=True)
class JobEvent(Event):
    """A delivery of a job ended. `attempt` counts from 1; `task` is Celery's name, if it is known."""

    service: str
    consumer: str
    job_id: str
    task: str = ""
    attempt: int = 1
    correlation_id: str | None = None


@dataclass(frozen=True, kw_only=True)
class JobCompleted(JobEvent):
    """Work and fence are committed; it took `seconds`."""

    seconds: float


@dataclass(frozen=True, kw_only=True)
class JobDuplicate(JobEvent):
    """The job was done before."""


@dataclass(frozen=True, kw_only=True)
class JobStale(JobEvent):
    """The inbox or a dead letter owns the job by now."""


@dataclass(frozen=True, kw_only=True)
class JobDeferred(JobEvent):
    """The job waits `delay` seconds in the inbox, because of an error of this type."""

    delay: float
    error_type: str


@with_old_fields
@dataclass(frozen=True, kw_only=True)
class JobDead(JobEvent):
    """The job became the dead letter `dead_letter_id`."""

    reason: Reason
    dead_letter_id: int
    error_type: str
    message: str
    fingerprint: str
    traceback: str


@dataclass(frozen=True, kw_only=True)
class MessageReceived(JobEvent):
    """A source has taken a message in: its job is in the inbox. `age`: seconds since it was sent, if that is known."""

    source: str
    age: float | None = field(default=None, compare=False)


@dataclass(frozen=True, kw_only=True)
class MessageDuplicate(JobEvent):
    """A source met a message that was taken in before; its job is `state`: waiting, done or dead."""

    source: str
    state: str


@dataclass(frozen=True, kw_only=True)
class Reclaimed(Event):
    """Since the last time, the receiver of a stream took over so many entries that others had left unacknowledged.

    `reprocessed_ok` of them were taken in, `reprocessed_fail` became dead letters. `dead_lettered` counts all entries
    of the source that did.
    """

    service: str
    source: str
    reclaimed: int
    reprocessed_ok: int
    reprocessed_fail: int
    dead_lettered: int


@with_old_fields
@dataclass(frozen=True)
class Replayed(Event):
    """`actor` sent the dead letter's job again."""

    dead_letter_id: int
    actor: str
    service: str = ""


@with_old_fields
@dataclass(frozen=True)
class Discarded(Event):
    """`actor` closed the dead letter without a replay."""

    dead_letter_id: int
    actor: str
    service: str = ""


@dataclass(frozen=True)
class Relayed(Event):
    """The relay dispatched `count` jobs, so many seconds after they were due (by the clocks of both machines)."""

    count: int
    service: str = ""
    delays: tuple[float, ...] = field(default=(), compare=False)


@dataclass(frozen=True)
class AlertSent(Event):
    """A message about an alert was given to `channel`, which has taken it, or has not (`failed`)."""

    channel: str
    failed: bool = False
    service: str = ""


@dataclass(frozen=True)
class Swept(Event):
    """Gates were asked: so many dead letters were `replayed`, were told `not_yet`, were `surfaced`, or `failed`."""

    replayed: int
    not_yet: int
    surfaced: int
    failed: int
    service: str = ""


@dataclass(frozen=True)
class Pruned(Event):
    """`count` rows of `table` were deleted: nothing can need them any more. Of dead letters: those of one `tenant`."""

    table: str
    count: int
    service: str = ""
    tenant: str | None = None
