"""A job's current state, as `harness.store.state` classifies it. Every surface's vocabulary is a mapping from it."""

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Literal, NamedTuple

DEAD_LETTER_STATUSES = ("pending_review", "replayed", "discarded")


class JobState(StrEnum):
    """The state of a job: `waiting`, `running`, `done`, `failed` or `cancelled`. Each equals its string."""

    waiting = "waiting"
    """It has not started, or waits for another attempt."""
    running = "running"
    """A live lease, a claim or a worker's report shows that it runs."""
    done = "done"
    """It has succeeded, and its writes are committed."""
    failed = "failed"
    """It is a dead letter. A replay makes it wait again."""
    cancelled = "cancelled"
    """It was cancelled or revoked. It can be replayed like a failed job."""


class Wait(StrEnum):
    """The reason that a job is in the inbox."""

    attempt = "attempt"
    """Its next attempt, after a failure."""
    ready = "ready"
    """Its next check, after `NotReady`."""
    time = "time"
    """Its ETA."""
    sender = "sender"
    """The end of the transaction that sent it."""
    turn = "turn"
    """An earlier job with its ordering key."""
    lease = "lease"
    """A lock, a limit or a unique key."""
    pause = "pause"
    """The end of a pause."""
    broker = "broker"
    """The broker, which did not accept its message."""
    relay = "relay"
    """The relay: it is due."""
    worker = "worker"
    """A worker: it has been published, and may be running."""


class WaitNames(NamedTuple):
    """The names of a wait in the CLI and the console, in `JobStatus.waiting_for` and in `harness_inbox_jobs`."""

    group: str
    status: str
    metric: str


#: `status()` gives a lease's own name, and the metric says `overdue` for a row that has been due for too long.
WAIT_NAMES = {
    Wait.relay: WaitNames("queued", "worker", "due"),
    Wait.worker: WaitNames("queued", "worker", "leased"),
    Wait.attempt: WaitNames("retrying", "retry", "waiting"),
    Wait.ready: WaitNames("retrying", "retry", "waiting"),
    Wait.time: WaitNames("scheduled", "schedule", "waiting"),
    Wait.sender: WaitNames("held", "sender", "waiting"),
    Wait.turn: WaitNames("held", "ordering_key", "waiting"),
    Wait.lease: WaitNames("held", "lease", "waiting"),
    Wait.pause: WaitNames("held", "pause", "waiting"),
    Wait.broker: WaitNames("stuck", "broker", "due"),
}
#: The waits of each group, which the CLI, the console and the HTTP API call a state.
STATES = {
    group: tuple(wait for wait, names in WAIT_NAMES.items() if names.group == group)
    for group, _, _ in WAIT_NAMES.values()
}
#: The waits that end at a known time.
TIMED = (Wait.attempt, Wait.ready, Wait.time)


class Blocker(NamedTuple):
    """The job, dead letter, open transaction or pause that keeps a job waiting.

    `name` is the ID of the job or dead letter, or describes the pause. It is None if it is unknown or hidden.
    """

    kind: Literal["job", "dead_letter", "transaction", "pause"]
    name: str | None = None


@dataclass(frozen=True, slots=True)
class CurrentState:
    """The state of one job.

    Attributes:
        since: When it ended, when its run started, or when its wait began.
        wait: What its inbox row waits for. A running job may have a row too, and so may one with callbacks to send.
        lease: The name of the lock, limit or unique key that it waits for.
        blocker: The cause of its wait. Only `WaitingJobs` looks this up. An atomic job that holds a lock is known once
            its worker has reported it.
        worker: The worker that runs it, if that is known.
        is_claimed: Whether it has started outside a transaction. Unless it is running, that claim has expired.
    """

    state: JobState
    since: datetime
    wait: Wait | None = None
    lease: str | None = None
    blocker: Blocker | None = None
    worker: str | None = None
    is_claimed: bool = False

    @property
    def is_running(self) -> bool:
        return self.state is JobState.running
