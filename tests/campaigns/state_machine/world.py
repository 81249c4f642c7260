"""The reference model's times, messages and committed state.

The clock is simulated. All times except thresholds are multiples of UNIT, so real elapsed time cannot affect a result.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from harness.arguments.digest import conflict_id
from harness.arguments.message import digest
from harness.delivery.types import Timeouts

UNIT = 1000.0
LIMITS = Timeouts(
    fence_wait=0.03,
    outage_hold=10.0,
    max_deliveries=3,
    recount_lease=UNIT,
    busy_delay=UNIT,
    too_old=80.5 * UNIT,
)
FENCE_TTL = 90.5 * UNIT
#: The `mail` job has a longer retention.
MAIL_LIMITS = replace(LIMITS, remember=170.5 * UNIT, too_old=160.5 * UNIT)
LETTER_TTL = 86.5 * UNIT
TRIES, WAIT = 3, 2 * UNIT
NOT_READY_WAIT, NOT_READY_DEADLINE = UNIT, 3.5 * UNIT
LATER = 3 * UNIT
LEASE, LONGEST_LEASE = UNIT, 4 * UNIT
#: A delay shorter than UNIT that has not yet elapsed, as for an unknown task or a row that the broker rejected.
SOON = 30.0

#: The dead letter reason for each kind of failure once its attempts are exhausted.
EXHAUSTED = {
    "transient": "exhausted",
    "retry_later": "exhausted",
    "crashed": "crashed",
    "timed_out": "timed_out",
    "unknown_task": "unknown_task",
}
NON_RETRYABLE = {
    "permanent": "permanent",
    "invalid": "invalid_payload",
    "undecodable": "undecodable",
    "expired": "expired",
    "revoked": "revoked",
    "too_old": "too_old",
}


class Key(NamedTuple):
    job_id: str
    consumer: str

    def conflict_key(self, content: int) -> Key:
        """Return the key under which a conflicting payload is stored."""
        return Key(conflict_id(self.job_id, digest_of(content)), self.consumer)


def get_limits(consumer: str) -> Timeouts:
    """Return the limits of this consumer's job."""
    return MAIL_LIMITS if consumer.endswith("/letters") else LIMITS


def digest_of(content: int) -> bytes:
    """Return the harness's digest of a message with this payload."""
    return digest([], {"n": content})


class Sent(NamedTuple):
    """A message in the broker or in a worker. `consumer` is the one that its relay headers name."""

    job_id: str
    task: str
    consumer: str
    generation: int | None = None
    dispatches: int = 0
    redelivered: bool = False
    eta: float | None = None
    expires: float | None = None
    sent_at: float = 0.0
    has_callbacks: bool = False
    content: int = 0

    @property
    def key(self) -> Key:
        return Key(self.job_id, self.consumer)

    @property
    def needs_counting(self) -> bool:
        return self.redelivered or self.dispatches > 1

    def adopted(self, generation: int = 0) -> Sent:
        mine = generation if self.generation is None else self.generation
        return self._replace(generation=mine, redelivered=False, dispatches=1)

    def plain(self, consumer: str) -> Sent:
        return self._replace(generation=None, dispatches=0, consumer=consumer)


@dataclass
class Fence:
    state: str
    at: float
    content: int | None
    remember: float = 0.0


@dataclass
class Row:
    available: float
    created: float
    content: int
    generation: int = 0
    attempts: int = 0
    deliveries: int = 0
    dispatches: int = 0
    failures: int = 0
    letter: int | None = None
    leased: float | None = None
    unpublished: bool = False  # the broker has refused it, and `leased` only postpones it
    unready: float | None = None  # when it first raised NotReady
    lost: bool = False  # the last failure is a lost connection, which the next failure replaces


@dataclass
class Letter:
    key: Key
    content: int
    reason: str
    attempts: int
    deliveries: int
    failures: int
    status: str = "pending_review"
    replays: int = 0
    resolved: float | None = None
    lineage: list[str] = field(default_factory=list)
    audit: list[str] = field(default_factory=list)
    gone: bool = False

    @property
    def is_open(self) -> bool:
        return self.resolved is None and not self.gone


@dataclass
class World:
    """The committed state."""

    now: float = 0.0
    fences: dict[Key, Fence] = field(default_factory=dict)
    rows: dict[Key, Row] = field(default_factory=dict)
    letters: list[Letter] = field(default_factory=list)
    effects: Counter[tuple[str, int]] = field(default_factory=Counter)
    #: Generations are negative until their real values are read from the database.
    drawn: int = 0

    def fresh(self) -> int:
        self.drawn += 1
        return -self.drawn

    def copy(self) -> World:
        return World(
            self.now,
            {key: replace(fence) for key, fence in self.fences.items()},
            {key: replace(row) for key, row in self.rows.items()},
            [replace(x, lineage=[*x.lineage], audit=[*x.audit]) for x in self.letters],
            self.effects.copy(),
            self.drawn,
        )

    def open_letter(self, key: Key) -> int | None:
        return next((n for n, letter in enumerate(self.letters) if letter.is_open and letter.key == key), None)
