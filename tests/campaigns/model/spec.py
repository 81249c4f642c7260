"""The model's state (one job's rows, messages and deliveries) and its invariants.

`fence`, `row` and `letter` hold only committed data. An open transaction is either a delivery at `WORKING` or an entry
in `detached`, whose client is gone without the server having noticed. It holds the fence's lock, and its writes appear
only when it commits.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

# Relayed deliveries have generation 0, 1, 2 and so on. A direct delivery has none.
BROKER = -1
FRESH_ID = -2  # only in a known-bad variant: a retry that was published as a new job

# The steps of a delivery inside a worker.
COUNT, FENCE, WORKING, VERDICT, BUSY, SEND, REPLY, POPPED, LATE_EFFECT, LATE_FENCE = (
    "count", "fence", "working", "verdict", "busy", "send", "reply", "popped", "late effect", "late fence",
)  # fmt: skip

# The invariants. A search prints the shortest path to a violation.
ONE_EFFECT = "one effect: a job's effect is committed at most once"
AGREEMENT = "effect if and only if the fence is 'done'"
ONE_DECISION = "no open dead letter with a 'done' fence at quiescence"
NO_LOSS = "no silent loss: at quiescence the job is done or has a dead letter"
ACK_ON_PROOF = "never acknowledged without a recorded outcome"
PACE = "one attempt per deferral, and never early"
TERMINATES = "from every state, quiescence with an outcome is reachable without outside help"
CAUSE = "the delivery limit never dead-letters a job when nothing crashed"
CALLBACKS_SENT = "at quiescence, a completed job's callbacks have been sent"
NO_GHOST = "no effect of a job whose producer's transaction did not commit"
INVARIANTS = (
    ONE_EFFECT,
    AGREEMENT,
    ONE_DECISION,
    NO_LOSS,
    ACK_ON_PROOF,
    PACE,
    TERMINATES,
    CAUSE,
    CALLBACKS_SENT,
    NO_GHOST,
)


class Row(NamedTuple):
    """The job's inbox row."""

    generation: int
    attempts: int = 0
    deliveries: int = 0
    dispatches: int = 0  # 0, 1, or 2 for "more than once"
    leased: bool = False
    due: bool = True
    names_letter: bool = False


class Message(NamedTuple):
    """One message in the broker."""

    generation: int
    redelivered: bool = False
    again: bool = False  # the relay has dispatched this generation before


class Delivery(NamedTuple):
    """One delivery in a worker."""

    message: Message
    at: str
    acts_as: int  # the generation it works under: the message's, or 0 after it moved its job to the inbox
    failure: str = ""
    owner: bool = True  # False: the broker has redelivered the message, so an ack has no effect
    era: int = -1  # how many deferrals and replays had happened when its handler started


class Detached(NamedTuple):
    """A transaction whose client is gone. It keeps its locks until the server commits or drops it."""

    what: str  # "work", or the failure that it records
    acts_as: int
    may_commit: bool


class State(NamedTuple):
    """The complete state. Only the checker sees `effects`, `era`, `pruned` and `broken`."""

    fence: str = ""  # "" (no row), done, waiting, dead
    row: Row | None = None
    letter: str = ""  # "", pending, replayed, resolved, discarded
    effects: int = 0
    sent: bool = False  # callbacks sent at least once; their stable IDs deduplicate repeats
    era: int = 0
    queue: tuple[Message, ...] = ()
    active: tuple[Delivery, ...] = ()
    detached: tuple[Detached, ...] = ()
    relay: Message | None = None  # leased and committed, not yet published
    producers: int = 0  # producers that have not begun their transaction
    enqueuing: str = ""  # the active producer's step: "open" or "late publish" (known bad)
    wanted: bool = True  # a producer has committed the job (checker only)
    pending_replays: int = 0  # operators who have read the state but not yet acted (known-bad replay only)
    crashes: int = 0  # the remaining fault budget
    duplicates: int = 0
    losses: int = 0
    replays: int = 0
    pruned: bool = False
    broken: str = ""  # the invariant that the last step violated


_FIELD_INDEX = {name: index for index, name in enumerate(State._fields)}


def change(s: State, **changes: Any) -> State:
    """Like `s._replace(…)`, but twice as fast. This dominates the search time."""
    values = list(s)
    for name, value in changes.items():
        values[_FIELD_INDEX[name]] = value
    return tuple.__new__(State, values)


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    ack_first: bool = False
    fetch: str = "one step"  # or "two steps": the client pops a message, then records it as unacknowledged
    verdict_takes_fence: bool = True
    fence: str = "inside"  # or "before", "after": committed separately from the work
    retry: str = "inbox"  # or "publish": a new message and then the ack, as Celery does
    retry_id: str = "same"  # or "fresh": the ID of a published retry
    prune_waits: bool = True
    generation_checked: bool = True
    replay_takes_fence: bool = True
    redelivery_counted: bool = True
    lost_answer: str = "ask the fence"  # or "success": a lost COMMIT response counts as a commit
    late_row_removed: bool = True  # a relayed delivery that finds a 'dead' fence removes its inbox row
    replay_overwrites_row: bool = True  # a replay overwrites an existing row's generation and dead letter link
    duplicate_sends: bool = True  # a duplicate of a completed job sends its callbacks
    row_outlives_work: bool = True  # a completed job's inbox row remains until its callbacks are sent
    busy_forgives: bool = True  # a relayed delivery that finds the fence locked is not counted
    enqueue: str = "inside"  # or "before", "after": published outside the producer's transaction (a dual write)


@dataclass(frozen=True)
class World:
    """The handler's behaviour and the fault budget."""

    name: str
    # Each run ends in any of: ok, transient, permanent, invalid, not ready, kill child, kill worker.
    handler: frozenset[str]
    copies: int = 2
    slots: int = 2  # the maximum number of deliveries in workers
    relayed: int = 2  # the maximum number of relayed deliveries in flight
    enqueued: bool = False
    producers: int = 0  # transactions that enqueue the job, each committed, rolled back or killed
    tries: int = 2
    max_deliveries: int = 2
    crashes: int = 1
    duplicates: int = 1
    losses: int = 1
    replays: int = 1
    not_ready: int = 1  # how often a handler may raise NotReady
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        """Return the initial state."""
        return State(
            row=Row(0) if self.enqueued else None,
            producers=self.producers,
            wanted=not self.producers or self.copies > 0,
            queue=(Message(BROKER),) * self.copies,
            crashes=self.crashes,
            duplicates=self.duplicates,
            losses=self.losses,
            replays=self.replays,
        )


def quiet(s: State) -> bool:
    """Whether no message, delivery, open transaction or inbox row remains."""
    return not (
        s.queue or s.active or s.detached or s.relay or s.row or s.pending_replays or s.producers or s.enqueuing
    )


def recorded(s: State) -> bool:
    """Whether the database, as committed, accounts for the job."""
    return s.effects > 0 or s.row is not None or s.letter in ("pending", "discarded") or not s.wanted


def violations(s: State) -> list[str]:
    """Find the invariants that this state violates."""
    found = [s.broken] if s.broken else []
    if s.effects > 1:
        found.append(ONE_EFFECT)
    if not s.pruned and (s.effects == 1) != (s.fence == "done"):
        found.append(AGREEMENT)
    if s.effects and not s.wanted:
        found.append(NO_GHOST)
    if quiet(s):
        if s.fence == "done" and s.letter in ("pending", "replayed"):
            found.append(ONE_DECISION)
        if not recorded(s):
            found.append(NO_LOSS)
        if s.fence == "done" and not s.sent:
            found.append(CALLBACKS_SENT)
    return found
