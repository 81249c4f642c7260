"""Admission: decide what a delivery may do, from its message, the job's fence and the job's inbox row.

The executor and the model checker both call `admit`.
"""

from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple


class NextStep(Enum):
    """The next thing to do with a delivery."""

    RUN = auto()
    REKEY = auto()
    """Move the job to its task's current consumer name."""
    COUNT = auto()
    """Count the delivery first: an earlier one may have killed its worker."""
    REVOKE = auto()
    PAUSE = auto()
    WAIT_FOR_ETA = auto()
    WAIT_FOR_TURN = auto()
    DUPLICATE = auto()
    STALE = auto()
    """A newer inbox row or a dead letter owns the job."""
    CONFLICT = auto()
    """The job ID was already used with different arguments."""
    UNKNOWN_ROW = auto()
    """The message has a relay's headers, but this database has no trace of the job."""
    ABANDONED = auto()
    """The job has external effects, and its claim will never be completed."""


class DeliveryFacts(NamedTuple):
    """The facts about a delivery that are known without a query. `generation` is None unless the relay sent it."""

    generation: int | None = None
    has_callbacks: bool = False
    renamed: bool = False
    uncounted: bool = False
    revoked: bool = False
    paused: bool = False
    has_eta: bool = False


class Stored(NamedTuple):
    """A job's committed state. `fence` and `row_generation` are None if it has no fence or no inbox row."""

    fence: str | None = None
    row_generation: int | None = None
    has_turn: bool = True
    other_arguments: bool = False
    claim_abandoned: bool = False


class Admission(NamedTuple):
    """The next step, and whether that step deletes the job's inbox row."""

    step: NextStep
    removes_row: bool = False


@lru_cache(maxsize=64)  # most deliveries have the same facts
def admit(facts: DeliveryFacts, stored: Stored | None = None) -> Admission:
    """Return the next step for a delivery.

    Without `stored`, only the message is considered, and RUN means "take the fence and call this again".
    """
    if stored is None:
        return Admission(_screen(facts))
    relayed = facts.generation is not None
    owns_row = relayed and stored.row_generation == facts.generation
    if stored.other_arguments:
        return Admission(NextStep.CONFLICT)
    if stored.fence == "done":
        return Admission(NextStep.DUPLICATE, removes_row(facts))
    if stored.fence == "dead":
        # A delivery that found the fence busy may have inserted the row before the job died.
        return Admission(NextStep.STALE, owns_row)
    if stored.fence == "claimed":
        return Admission(NextStep.ABANDONED if stored.claim_abandoned else NextStep.STALE)
    if not relayed:
        return Admission(NextStep.RUN if stored.fence is None else NextStep.STALE)
    if owns_row:
        return Admission(NextStep.RUN, removes_row(facts)) if stored.has_turn else Admission(NextStep.WAIT_FOR_TURN)
    return Admission(NextStep.UNKNOWN_ROW if stored.fence is None and stored.row_generation is None else NextStep.STALE)


def removes_row(facts: DeliveryFacts) -> bool:
    """Return whether completing the job deletes its inbox row.

    With callbacks the row stays until they are sent, because a second delivery may have acknowledged the message.
    """
    return not facts.has_callbacks


def _screen(facts: DeliveryFacts) -> NextStep:
    if facts.renamed:
        return NextStep.REKEY
    if facts.uncounted:
        return NextStep.COUNT
    if facts.revoked:
        return NextStep.REVOKE
    if facts.paused:
        return NextStep.PAUSE
    return NextStep.WAIT_FOR_ETA if facts.has_eta else NextStep.RUN
