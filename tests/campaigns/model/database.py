"""The writes and locks of each transaction."""

from __future__ import annotations

from functools import cache

from harness.delivery.admission import Admission, DeliveryFacts, NextStep, Stored, admit

from .spec import BROKER, CAUSE, FRESH_ID, PACE, WORKING, Delivery, Detached, Row, State, World, change

OPEN = ("pending", "replayed")


def fence_held(s: State) -> bool:
    """Whether an open transaction has inserted or updated the fence."""
    for c in s.active:  # faster than any() on this hot path
        if c.at == WORKING and c.acts_as != FRESH_ID:
            return True
    return bool(s.detached) and any(d.acts_as != FRESH_ID for d in s.detached)


def row_held(s: State) -> bool:
    """Whether an open transaction has inserted, updated or deleted the inbox row."""
    for c in s.active:
        if c.at == WORKING and c.acts_as >= 0:
            return True
    return bool(s.detached) and any(d.acts_as >= 0 or d.what != "work" for d in s.detached)


def must_wait(s: State, acts_as: int) -> bool:
    """Whether taking the fence now would block.

    A direct delivery's `INSERT … DO NOTHING` waits only for an uncommitted insert. A relayed delivery's `DO UPDATE`
    waits for any writer. A 'done' or 'dead' fence is never written while a delivery is running.
    """
    if not fence_held(s):
        return False
    return s.fence == "" or (acts_as >= 0 and s.fence == "waiting")


def row_is_mine(s: State, acts_as: int, world: World) -> bool:
    """Whether the inbox row has the generation of this relayed delivery."""
    return s.row is not None and (s.row.generation == acts_as or not world.variant.generation_checked)


def admission(s: State, acts_as: int, world: World, has_callbacks: bool = True) -> Admission:
    """Ask the product's admission function. A known-bad variant misreports the state to it."""
    row = None if s.row is None else s.row.generation if world.variant.generation_checked else acts_as
    return _admit(None if acts_as == BROKER else acts_as, has_callbacks, s.fence or None, row)


@cache
def _admit(generation, has_callbacks, fence, row):
    return admit(DeliveryFacts(generation, has_callbacks), Stored(fence, row))


def takes_fence(s: State, acts_as: int, world: World) -> bool:
    """Whether the delivery acquires the unlocked fence and, if it was relayed, its row."""
    return admission(s, acts_as, world).step is NextStep.RUN


def complete(s: State, acts_as: int, world: World) -> State:
    """Commit the fence and the effect. A relayed delivery also settles its row and the linked dead letter."""
    if acts_as == FRESH_ID:
        return change(s, effects=s.effects + 1)
    letter = s.letter
    row = s.row
    if acts_as >= 0 and row is not None:
        letter = "resolved" if row.names_letter and letter in OPEN else letter
        row = None if admission(s, acts_as, world, world.variant.row_outlives_work).removes_row else row
    return change(s, fence="done", effects=s.effects + 1, row=row, letter=letter)


def void(s: State, acts_as: int, world: World) -> State:
    """Clean up after a duplicate or stale delivery."""
    step, removes = admission(s, acts_as, world, world.variant.duplicate_sends and world.variant.row_outlives_work)
    if step is NextStep.DUPLICATE:
        return change(s, row=None if removes else s.row, letter="resolved" if s.letter in OPEN else s.letter)
    return change(s, row=None) if removes and world.variant.late_row_removed else s


def write_verdict(s: State, failure: str, acts_as: int, world: World) -> State:
    """Commit the retry decision of a delivery that holds the fence."""
    attempts = (s.row.attempts if s.row else 0) + (failure != "not ready")
    final = failure in ("permanent", "invalid", "limit") or attempts >= world.tries
    fence = s.fence
    if world.variant.verdict_takes_fence:
        fence = "dead" if final else "waiting"
    if final:
        untouched = (s.crashes, s.duplicates, s.losses) == (world.crashes, world.duplicates, world.losses)
        groundless = failure == "limit" and untouched and not world.handler & {"kill child", "kill worker"}
        return change(s, fence=fence, row=None, letter="pending", broken=CAUSE if groundless else s.broken)
    names = s.row is not None and s.row.names_letter
    row = Row(s.era + 1, attempts, due=False, names_letter=names)
    return change(s, fence=fence, row=row, era=s.era + 1)


def verdict(s: State, c: Delivery, world: World) -> State:
    """Record a failure, unless the delivery cannot take the fence."""
    if world.variant.verdict_takes_fence and not takes_fence(s, c.acts_as, world):
        return void(s, c.acts_as, world)
    if c.era not in (-1, s.era):
        s = change(s, broken=PACE)  # the handler ran before the current deferral, yet consumes its attempt
    return write_verdict(s, c.failure, c.acts_as, world)


def settle(s: State, d: Detached, commits: bool, world: World) -> State:
    """Commit or roll back a transaction whose client is gone, releasing its locks."""
    rest = list(s.detached)
    rest.remove(d)
    s = change(s, detached=tuple(rest))
    if not commits:
        return s
    return complete(s, d.acts_as, world) if d.what == "work" else write_verdict(s, d.what, d.acts_as, world)


def replay(s: State, world: World) -> State:
    """Requeue the job under a new generation.

    A delivery that timed out on the fence may already have left a row.
    """
    row = Row(s.era + 1, names_letter=True)
    if s.row is not None and not world.variant.replay_overwrites_row:
        row = s.row
    return change(s, fence="waiting", row=row, letter="replayed", era=s.era + 1)
