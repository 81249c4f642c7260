"""A model of one job ID sent with two sets of arguments. The second must become a dead letter, not a duplicate.

Arguments are numbers. The fence stores the first; the second becomes a separate job under a derived ID. The rest is a
reduced form of the main model.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.campaigns.model import breadth

BROKER = -1  # the generation of a message sent directly by a producer

KEPT = "no payload is lost: at quiescence each has taken effect or has an open dead letter"
UNTOUCHED = "the ID's fence, dead letter and runs belong to the first payload"
ONCE = "each payload takes effect once"
APART = "a payload that ran as the job is not also recorded as a conflict"
INVARIANTS = (KEPT, UNTOUCHED, ONCE, APART)


class Row(NamedTuple):
    """The job's inbox row."""

    content: int
    generation: int
    replay: bool = False
    sent: bool = False


class Delivery(NamedTuple):
    """A message in the broker or in a worker. `at` is its current step."""

    content: int
    generation: int
    again: bool = False  # redelivered or republished, so it is counted first
    at: str = ""  # count, take, work, busy, verdict
    acts_as: int = BROKER
    failure: str = ""


class State(NamedTuple):
    fence: str = ""
    first: int = -1
    row: Row | None = None
    letter: int = -1  # the payload of the job's own open dead letter
    replayed: bool = False
    conflicts: tuple[str, ...] = ("", "")  # each payload's conflict dead letter: "", pending, replayed, done
    sent: tuple[bool, ...] = (False, False)
    effects: tuple[int, ...] = (0, 0)  # under the original ID
    others: tuple[int, ...] = (0, 0)  # under each payload's derived ID
    queue: tuple[Delivery, ...] = ()
    active: tuple[Delivery, ...] = ()
    drawn: int = 0
    enqueues: tuple[int, ...] = ()
    crashes: int = 0
    duplicates: int = 0
    failures: int = 0
    expiries: int = 0
    replays: int = 0
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    compares: bool = True  # False: any delivery of a finished job is a duplicate
    files_apart: bool = True  # False: the conflict's dead letter uses the original ID
    replays_apart: bool = True  # False: the conflict's replay runs under the original ID
    count_compares: bool = True  # False: a counted delivery adopts any waiting row
    fresh_behind_evicted: bool = True  # False: a row that replaces an evicted one reuses its generation
    removes_its_own: bool = True  # False: a delivery removes the row of its generation, whatever its payload
    replay_files: bool = True  # False: a replay deletes a conflicting row without recording it


@dataclass(frozen=True)
class World:
    """The bounds of a search. Producers send the payloads in `copies`, and enqueue those in `enqueues` at any time."""

    name: str
    copies: tuple[int, ...]
    enqueues: tuple[int, ...] = ()
    crashes: int = 0
    duplicates: int = 0
    failures: int = 0
    expiries: int = 0
    replays: int = 0
    permanent: bool = False
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        sent = tuple(content in self.copies for content in (0, 1))
        return State(
            sent=sent,
            queue=tuple(Delivery(content, BROKER) for content in sorted(self.copies)),
            enqueues=self.enqueues,
            crashes=self.crashes,
            duplicates=self.duplicates,
            failures=self.failures,
            expiries=self.expiries,
            replays=self.replays,
        )


Step = tuple[str, State]


def put(values: tuple[Any, ...], at: int, value: object) -> tuple[Any, ...]:
    return (*values[:at], value, *values[at + 1 :])


def without(copies: tuple[Delivery, ...], one: Delivery) -> tuple[Delivery, ...]:
    rest = list(copies)
    rest.remove(one)
    return tuple(rest)


def advance(s: State, old: Delivery, new: Delivery | None = None) -> State:
    """Advance or acknowledge one delivery."""
    active = without(s.active, old)
    return s._replace(active=tuple(sorted((*active, new))) if new else active)


def record_conflict(s: State, content: int) -> State:
    """Record the conflict's dead letter, unless it exists."""
    if s.effects[content]:
        s = s._replace(broken=APART)
    return s._replace(conflicts=put(s.conflicts, content, s.conflicts[content] or "pending"))


def held(s: State) -> bool:
    """Return whether a running transaction holds the fence."""
    return any(delivery.at == "work" for delivery in s.active)


def steps(s: State, world: World) -> Iterator[Step]:
    """Yield each possible step and its resulting state."""
    for content in sorted(set(s.enqueues)):
        yield f"enqueue {content}", _enqueue(s, content)
    for delivery in dict.fromkeys(s.queue):
        if len(s.active) < 2:
            at = "count" if delivery.again else "take"
            mine = delivery._replace(at=at, acts_as=delivery.generation)
            taken = s._replace(queue=without(s.queue, delivery), active=tuple(sorted((*s.active, mine))))
            yield f"deliver {delivery.content} of generation {delivery.generation}", taken
        if s.duplicates:
            twice = tuple(sorted((*s.queue, delivery._replace(again=True))))
            yield "a message is duplicated", s._replace(queue=twice, duplicates=s.duplicates - 1)
    row = s.row
    if row is not None and (not row.sent or s.expiries):
        message = Delivery(row.content, row.generation, again=row.sent)
        gone = s._replace(row=row._replace(sent=True), queue=tuple(sorted((*s.queue, message))))
        yield "the relay sends", gone._replace(expiries=s.expiries - row.sent)
    yield from _operator_steps(s, world)
    for delivery in dict.fromkeys(s.active):
        yield from _delivery_steps(s, delivery, world)


def _enqueue(s: State, content: int) -> State:
    """Enqueue a new job or a duplicate. A conflict is rejected, so it needs no record."""
    rest = list(s.enqueues)
    rest.remove(content)
    s = s._replace(enqueues=tuple(rest))
    if s.row is None and s.fence not in ("done", "dead"):
        return s._replace(row=Row(content, 0), sent=put(s.sent, content, True))
    return s


def _operator_steps(s: State, world: World) -> Iterator[Step]:
    if s.replays and s.letter >= 0 and not s.replayed and not held(s):
        after = s._replace(replays=s.replays - 1, drawn=s.drawn + 1)
        if s.row is not None and s.row.content != s.letter and world.variant.replay_files:
            after = record_conflict(after, s.row.content)
        row = Row(s.letter, s.drawn + 1, replay=True)
        yield "replay", after._replace(fence="waiting", row=row, replayed=True)
    for content in (0, 1):
        if s.conflicts[content] == "pending" and s.replays:
            after = s._replace(replays=s.replays - 1, conflicts=put(s.conflicts, content, "replayed"))
            if not world.variant.replays_apart and not held(s):
                after = after._replace(fence="waiting", row=Row(content, s.drawn + 1), drawn=s.drawn + 1)
            yield f"replay the conflict of {content}", after
        if s.conflicts[content] == "replayed" and world.variant.replays_apart:
            done = s._replace(
                conflicts=put(s.conflicts, content, "done"), others=put(s.others, content, s.others[content] + 1)
            )
            yield f"{content} runs under its own id", done


def _delivery_steps(s: State, c: Delivery, world: World) -> Iterator[Step]:
    if s.crashes:
        back = c._replace(again=True, at="", acts_as=BROKER, failure="")
        yield (
            "the worker is killed",
            advance(s, c)._replace(queue=tuple(sorted((*s.queue, back))), crashes=s.crashes - 1),
        )
        if c.at == "work":
            dead = c._replace(at="count" if c.again else "verdict", acts_as=c.generation, failure="transient")
            yield "the child is killed", advance(s, c, dead)._replace(crashes=s.crashes - 1)
    if c.at == "count":
        yield f"count {c.content}", _count(s, c, world)
    elif c.at == "take":
        yield f"take the fence for {c.content}", _take(s, c, world)
    elif c.at == "work":
        yield f"{c.content} succeeds", _done(s, c)
        if s.failures:
            for failure in ("transient", "permanent") if world.permanent else ("transient",):
                failed = c._replace(at="verdict", failure=failure)
                yield f"{c.content} fails: {failure}", advance(s, c, failed)._replace(failures=s.failures - 1)
    elif c.at == "verdict":
        if not held(s):
            yield f"record the failure of {c.content}", _verdict(s, c, world)
    elif c.at == "busy":
        yield f"{c.content} is deferred", _defer(s, c)


def _is_mine(s: State, acts_as: int) -> bool:
    return s.row is not None and s.row.generation == acts_as


def _count(s: State, c: Delivery, world: World) -> State:
    """Count the delivery. A direct delivery also moves its job into the inbox."""
    v = world.variant
    if held(s):
        return advance(s, c, c._replace(at="busy"))
    advanced = c._replace(at="verdict" if c.failure else "take")
    if c.acts_as != BROKER:
        return advance(s, c, advanced) if _is_mine(s, c.acts_as) else _settle(s, c, world)
    if s.fence == "":
        row, evicted = s.row, False
        if row is not None and row.content != c.content and not row.replay:
            s, row, evicted = record_conflict(s, row.content), None, True
        if row is None:
            fresh = s.drawn + 1 if evicted and v.fresh_behind_evicted else 0
            row = Row(c.content, fresh, sent=True)
            s = s._replace(drawn=max(s.drawn, fresh))
        elif row.generation != 0:
            return advance(s, c)._replace(fence="waiting", first=c.content)
        adopted = advanced._replace(acts_as=row.generation)
        return advance(s, c, adopted)._replace(fence="waiting", first=c.content, row=row._replace(sent=True))
    other = v.compares and v.count_compares and c.content != s.first
    if s.fence == "waiting" and _is_mine(s, 0) and not other:
        return advance(s, c, advanced._replace(acts_as=0))
    return _settle(s, c, world)


def _takes(s: State, c: Delivery) -> bool:
    if c.acts_as == BROKER:
        return s.fence == ""
    return s.fence in ("", "waiting") and _is_mine(s, c.acts_as)


def _take(s: State, c: Delivery, world: World) -> State:
    if held(s):
        return advance(s, c, c._replace(at="busy"))
    if not _takes(s, c):
        return _settle(s, c, world)
    return advance(s, c, c._replace(at="work"))


def _settle(s: State, c: Delivery, world: World) -> State:
    """Resolve a delivery that does not own the fence or row as a conflict, a duplicate or stale."""
    v = world.variant
    after = advance(s, c)
    row = s.row
    if s.fence == "":
        if c.acts_as != BROKER and row is None:  # relay headers, but no record of the job
            return advance(s, c, c._replace(at="take", acts_as=BROKER))
        return after
    alike = row is not None and (row.content == c.content or not v.removes_its_own)
    mine = row is not None and row.generation == c.acts_as and alike
    if v.compares and c.content != s.first:
        after = after._replace(row=None if mine else row)
        if v.files_apart:
            return record_conflict(after, c.content)
        return after._replace(fence="dead", letter=c.content, replayed=False)
    if s.fence == "done":
        gone = row is not None and (row.content == c.content if c.acts_as == BROKER else alike)
        return after._replace(row=None if gone else row, letter=-1)
    if s.fence == "dead" and mine:
        return after._replace(row=None)
    return after


def _done(s: State, c: Delivery) -> State:
    s = _began(s, c)
    after = advance(s, c)._replace(fence="done", effects=put(s.effects, c.content, s.effects[c.content] + 1))
    if s.conflicts[c.content]:
        after = after._replace(broken=after.broken or APART)
    if c.acts_as == BROKER:
        return after
    assert s.row is not None
    return after._replace(row=None, letter=-1 if s.row.replay else s.letter)


def _began(s: State, c: Delivery) -> State:
    """Take the fence, keeping its stored arguments."""
    first = c.content if s.fence == "" else s.first
    return s._replace(first=first, broken=s.broken if first == c.content else UNTOUCHED)


def _verdict(s: State, c: Delivery, world: World) -> State:
    if not _takes(s, c):
        return _settle(s, c, world)
    s = _began(s, c)
    after, row = advance(s, c), s.row
    if c.acts_as == BROKER and row is not None and row.content != c.content and not row.replay:
        after = record_conflict(after, row.content)
    replay = row is not None and row.replay
    if c.failure == "permanent":
        return after._replace(fence="dead", row=None, letter=c.content, replayed=False)
    return after._replace(fence="waiting", row=Row(c.content, s.drawn + 1, replay), drawn=s.drawn + 1)


def _defer(s: State, c: Delivery) -> State:
    """Move a delivery that timed out on the fence to the inbox."""
    if c.acts_as == BROKER:
        if s.row is None:
            return advance(s, c)._replace(row=Row(c.content, 0))
        if s.row.content != c.content:  # the fence must decide first
            return advance(s, c, c._replace(at="count" if c.again else "take"))
    elif _is_mine(s, c.acts_as) and not held(s):
        assert s.row is not None
        return advance(s, c)._replace(row=s.row._replace(sent=False))
    return advance(s, c)


def violations(s: State) -> list[str]:
    """Find the invariants that this state violates."""
    found = [s.broken] if s.broken else []
    if sum(s.effects) > 1 or max(s.others) > 1:
        found.append(ONCE)
    if s.letter >= 0 and s.letter != s.first:
        found.append(UNTOUCHED)
    if not (s.queue or s.active or s.row or "replayed" in s.conflicts):
        for content in (0, 1):
            done = s.effects[content] or s.others[content]
            if s.sent[content] and not (done or s.letter == content or s.conflicts[content] == "pending"):
                found.append(KEPT)
    return found


def search(world: World, look_for: tuple[str, ...] = INVARIANTS) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    return breadth.search(world.start(), lambda s: steps(s, world), violations, look_for)


DESIGN = (
    World("both sent, twice, workers killed", (0, 1), duplicates=1, crashes=2),
    World("both sent, runs fail, a worker killed", (0, 1), failures=2, crashes=1, permanent=True),
    World("both sent, a run fails, twice, replays", (0, 1), failures=1, duplicates=1, replays=2, permanent=True),
    World("one enqueued, workers killed, a lease ends", (1,), (0,), crashes=2, expiries=1),
    World("one enqueued, everything once", (1,), (0,), 1, failures=1, expiries=1, replays=1, permanent=True),
    World("both enqueued and sent", (0, 1), (0, 1), crashes=1, expiries=1),
    World("one enqueued, both sent, replays", (0, 1), (0,), failures=1, duplicates=1, replays=2, permanent=True),
    World("one sent twice", (0, 0, 1), failures=1, replays=1, crashes=1, permanent=True),
)


def _bad(name: str, copies: tuple[int, ...] = (0, 1), enqueues: tuple[int, ...] = (), **what: Any) -> World:
    switches = Variant.__dataclass_fields__.keys()
    more = {key: value for key, value in what.items() if key not in switches}
    wrong = Variant(**{key: value for key, value in what.items() if key in switches})
    return World(name, copies, enqueues, permanent=True, variant=wrong, **more)


BAD = (
    (_bad("swallowed as a duplicate", compares=False), KEPT),
    (_bad("the conflict's dead letter uses the original ID", files_apart=False), UNTOUCHED),
    (_bad("the conflict is replayed under the original ID", failures=1, replays=2, replays_apart=False), UNTOUCHED),
    (_bad("the conflict is counted as the original", duplicates=1, crashes=1, count_compares=False), UNTOUCHED),
    (_bad("an evicted row's generation is reused", (0, 1), (0,), duplicates=1, fresh_behind_evicted=False), UNTOUCHED),
    (_bad("a late delivery removes any row", (0, 1), (0,), failures=1, removes_its_own=False), KEPT),
    (_bad("a replay deletes a conflicting row", failures=1, replays=1, replay_files=False), KEPT),
)
