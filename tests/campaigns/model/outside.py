"""A model of jobs with external effects: claim, call and completion, with faults between them.

Each claim has a number, which the inbox row stores as its generation. The `claimed` fence and the row together identify
the claim's owner. Time is one bit: whether the current claim has expired.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.campaigns.model import breadth

BROKER = 0  # the generation of a direct delivery; others start at 1

CALLS = "at most one call per permit: the first run, a reported failure or an operator's replay"
HONEST = "'done' if and only if the handler returned and its record is committed, once"
ALIVE = "no dead letter while the claim is unexpired and its process is alive"
DECIDED = "no open dead letter with a 'done' fence"
KEPT = "at quiescence the job is done or has a dead letter"
INVARIANTS = (CALLS, HONEST, ALIVE, DECIDED, KEPT)


class Delivery(NamedTuple):
    """A running delivery. `at` is claim, call, returned, failed or dead (a crash that the parent has yet to record)."""

    at: str
    generation: int
    claim: int = 0
    stopped: bool = False


class State(NamedTuple):
    fence: str = ""
    row: int = -1  # the generation of the inbox row, -1 for none
    over: bool = False  # whether the current claim has expired
    letter: bool = False
    permits: int = 1  # calls that are allowed but not yet made
    records: int = 0  # committed handler writes
    queue: tuple[int, ...] = ()
    active: tuple[Delivery, ...] = ()
    numbers: int = 0
    sends: int = 0
    kills: int = 0
    deaths: int = 0
    losses: int = 0
    stops: int = 0
    replays: int = 0
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    expired: str = "letter"  # or "run", "done"
    waits: bool = True  # False: a delivery does not wait for the claim to expire
    checks_claim: bool = True  # False: any handler that returns writes 'done'
    parent_asks: bool = True  # False: the parent assumes that any claim is its dead child's
    keeps_message: bool = True  # False: the claim leaves no inbox row
    lost_done: str = "ask the fence"  # or "call again"


@dataclass(frozen=True)
class World:
    name: str
    copies: int = 2
    kills: int = 0  # children
    deaths: int = 0  # workers
    losses: int = 0
    stops: int = 0
    replays: int = 0
    fails: bool = False
    sends: int = 2
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        return State(
            queue=(BROKER,) * self.copies,
            sends=self.sends,
            kills=self.kills,
            deaths=self.deaths,
            losses=self.losses,
            stops=self.stops,
            replays=self.replays,
        )


def mine(s: State, number: int) -> bool:
    return s.fence == "claimed" and s.row == number


def move(s: State, old: Delivery, new: Delivery | None, **changes: object) -> State:
    active = list(s.active)
    active.remove(old)
    return s._replace(active=tuple(sorted([*active, *([new] if new else [])])), **changes)  # type: ignore[arg-type]


def letter(s: State, number: int) -> State:
    """Abandon claim `number` and write its dead letter."""
    alive = any(h.claim == number and h.at in ("call", "returned", "failed") and not h.stopped for h in s.active)
    return s._replace(fence="dead", row=-1, letter=True, broken=ALIVE if alive and not s.over else s.broken)


def waiting(s: State, number: int) -> State:
    return s._replace(fence="waiting", row=number, numbers=number, over=False)


def steps(s: State, world: World) -> Iterator[tuple[str, State]]:
    """Yield each possible step and its resulting state."""
    if s.queue and len(s.active) < 2:
        for generation in dict.fromkeys(s.queue):
            queue = list(s.queue)
            queue.remove(generation)
            active = tuple(sorted((*s.active, Delivery("claim", generation))))
            yield f"deliver {generation}", s._replace(queue=tuple(queue), active=active)
    due = s.row >= 0 and (s.fence != "claimed" or s.over or not world.variant.waits)
    if due and s.sends and s.row not in s.queue:
        yield "relay sends", s._replace(queue=tuple(sorted((*s.queue, s.row))), sends=s.sends - 1)
    if s.fence == "claimed" and not s.over:
        held = any(h.claim == s.row and h.at in ("call", "returned", "failed") and not h.stopped for h in s.active)
        if not held:  # the time limit kills a running process before its claim expires
            yield "the claim expires", s._replace(over=True)
    if s.letter and s.replays and s.fence == "dead":
        given = waiting(s, s.numbers + 1)
        yield "replay", given._replace(letter=False, replays=s.replays - 1, permits=s.permits + 1, sends=s.sends + 2)
    for delivery in dict.fromkeys(s.active):
        yield from _delivery_steps(s, delivery, world)


def _delivery_steps(s: State, h: Delivery, world: World) -> Iterator[tuple[str, State]]:
    v = world.variant
    if h.stopped:
        yield "let go", move(s, h, h._replace(stopped=False))
        return
    if h.at == "dead":
        if mine(s, h.claim) or (s.fence == "claimed" and not v.parent_asks):
            yield "the parent abandons the claim", letter(move(s, h, None), s.row)
        elif s.fence == "" or (s.fence == "waiting" and s.row == h.generation):
            yield "the parent: a failed attempt", waiting(move(s, h, None), s.numbers + 1)
            yield "the parent: the last attempt", move(s, h, None, fence="dead", row=-1, letter=True)
        else:
            yield "the parent: stale", move(s, h, None)
        return
    if s.kills:
        yield "the child is killed", move(s, h, h._replace(at="dead"), kills=s.kills - 1)
    if s.deaths:
        queue = tuple(sorted((*s.queue, h.generation)))
        yield "the worker is killed", move(s, h, None, deaths=s.deaths - 1, queue=queue)
    if s.stops and h.at in ("call", "returned"):
        yield "stopped", move(s, h, h._replace(stopped=True), stops=s.stops - 1)
    if h.at == "claim":
        yield from _claim(s, h, world)
    elif h.at == "call":
        called = s._replace(permits=s.permits - 1)
        yield "call, returns", move(called, h, h._replace(at="returned"))
        if world.fails:
            yield "call, fails", move(called, h, h._replace(at="failed"))
    elif h.at == "returned":
        yield from _done(s, h, world)
    elif h.at == "failed":
        if mine(s, h.claim):
            back = waiting(move(s, h, None), s.numbers + 1)
            yield "failure: waits", back._replace(permits=s.permits + 1)
            yield "failure: dead", move(s, h, None, fence="dead", row=-1, letter=True)
        else:
            yield "failure: too late", move(s, h, None)


def _claim(s: State, h: Delivery, world: World) -> Iterator[tuple[str, State]]:
    v = world.variant
    free = s.fence == "" if h.generation == BROKER else s.fence in ("", "waiting") and s.row == h.generation
    if free:
        number = s.numbers + 1
        row = number if v.keeps_message else -1
        taken = s._replace(fence="claimed", row=row, numbers=number, over=False)
        if h.generation == BROKER and s.deaths < world.deaths:
            yield "delivered again: counted, it waits", move(waiting(s, number), h, h._replace(generation=number))
        yield "claim", move(taken, h, h._replace(at="call", claim=number))
        if s.losses:
            lost = taken._replace(losses=s.losses - 1)
            yield "claim, response lost", move(lost, h, h._replace(claim=number))
    elif h.claim and mine(s, h.claim):
        yield "claimed before", move(s, h, h._replace(at="call"))
    elif s.fence == "claimed" and h.generation == s.row and (s.over or not v.waits):
        rest = move(s, h, None)
        if v.expired == "letter":
            yield "give up the claim", letter(rest, s.row)
        elif v.expired == "done":
            yield "mark it done", rest._replace(fence="done", row=-1)
        else:
            number = s.numbers + 1
            again = s._replace(row=number, numbers=number, over=False)
            yield "run it again", move(again, h, h._replace(at="call", claim=number))
    else:
        yield "duplicate or stale", move(s, h, None)


def _done(s: State, h: Delivery, world: World) -> Iterator[tuple[str, State]]:
    v = world.variant
    if mine(s, h.claim) or not v.checks_claim or not v.keeps_message:
        done = move(s, h, None, fence="done", row=-1, records=s.records + 1)
        yield "done", done
        if s.losses:
            # The writes cannot be repeated. The fence shows whether they committed.
            yield "done, response lost", done._replace(losses=s.losses - 1)
            lost = s._replace(losses=s.losses - 1)
            if v.lost_done == "call again":
                yield "lost, call again", move(lost, h, h._replace(at="call"))
            else:
                yield "not committed: unknown", letter(move(lost, h, None), h.claim)
    else:
        yield "too late", move(s, h, None)


def violations(s: State) -> list[str]:
    """Find the invariants that this state violates."""
    found = [s.broken] if s.broken else []
    if s.permits < 0:
        found.append(CALLS)
    if s.records != (s.fence == "done"):
        found.append(HONEST)
    if s.letter and s.fence == "done":
        found.append(DECIDED)
    in_time = s.fence == "claimed" and not s.over
    quiet = not (s.queue or s.active or s.row >= 0 or in_time)
    if quiet and s.sends and s.fence != "done" and not s.letter:
        found.append(KEPT)
    return found


def search(world: World, look_for: tuple[str, ...] = INVARIANTS) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    return breadth.search(world.start(), lambda s: steps(s, world), violations, look_for, limit=200_000)


DESIGN = (
    World("a child and a worker killed, replay", kills=1, deaths=1, replays=1),
    World("a worker killed, a response lost, replay", copies=1, deaths=1, losses=1, replays=1),
    World("stopped, a worker killed, replay", stops=1, deaths=1, replays=1),
    World("a handler that may fail, a child killed, stopped", copies=1, kills=1, stops=1, fails=True),
    World("a handler that may fail, a response lost", losses=1, fails=True),
)
BAD = (
    (World("an uncompleted claim is run again", deaths=1, variant=Variant(expired="run")), CALLS),
    (World("an uncompleted claim is marked done", deaths=1, variant=Variant(expired="done")), HONEST),
    (World("a claim is abandoned before it expires", copies=1, variant=Variant(waits=False)), ALIVE),
    (World("'done' without checking the claim: dead letter", stops=1, variant=Variant(checks_claim=False)), DECIDED),
    (
        World(
            "'done' without checking the claim: two effects", stops=1, replays=1, variant=Variant(checks_claim=False)
        ),
        HONEST,
    ),
    (World("the parent takes any claim for its child's", kills=1, variant=Variant(parent_asks=False)), ALIVE),
    (World("the claim keeps no message", deaths=1, variant=Variant(keeps_message=False)), KEPT),
    (
        World("a lost commit response repeats the call", copies=1, losses=1, variant=Variant(lost_done="call again")),
        CALLS,
    ),
)
