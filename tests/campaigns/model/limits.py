"""A model of jobs that share two concurrency limits of one slot each, and a rate of one start per tick."""

from dataclasses import dataclass, field
from typing import NamedTuple

from . import breadth

SLOTS = "no more jobs run than a limit has slots"
RATE = "no two attempts start in one tick"
ALL_OR_NONE = "a waiting job holds no slot"
FREED = "at quiescence every slot is free"
INVARIANTS = (SLOTS, RATE, ALL_OR_NONE, FREED)
#: The states of a slot whose job is running.
IN_USE = ("live", "passed", "reverted")


class Slot(NamedTuple):
    """A holder row. `run` is `live`, `ended` if its outcome is committed, or `lost` if nothing will release it.

    A slot that a job has taken over in a bundle is `passed` until that is flushed. If PostgreSQL crashes first, it is
    `reverted`: the row names a finished job again, although this one uses it.
    """

    limit: str
    job: int
    run: str = "live"


class State(NamedTuple):
    jobs: tuple[str, ...]
    faults: int
    slots: frozenset[Slot] = frozenset()
    #: Whether the rate has been charged, and the number of starts, in the current tick.
    charged: bool = False
    starts: int = 0
    #: The jobs whose release is about to be repeated.
    repeats: frozenset[int] = frozenset()


@dataclass(frozen=True)
class Variant:
    """The defaults are the design. Each flag removes one of its safeguards."""

    keeps_partial: bool = False
    counts: bool = False
    renews: bool = True
    expires: bool = True
    charges_at_dispatch: bool = False
    refunds_failures: bool = False
    renews_predecessors: bool = True
    flushes_new_slots: bool = True


@dataclass(frozen=True)
class World:
    name: str
    faults: int = 3
    variant: Variant = field(default_factory=Variant)
    #: The concurrency limits of each job.
    needs: tuple[str, ...] = ("a", "ab", "b")


def put(s, n, at):
    return s._replace(jobs=(*s.jobs[:n], at, *s.jobs[n + 1 :]))


def mark(s, n, run):
    after = {"live": run, "passed": run, "reverted": "lost"}
    slots = (it._replace(run=after[it.run]) if it.job == n and it.run in after else it for it in s.slots)
    return s._replace(slots=frozenset(slots))


def start(s, n, world):
    variant, needs = world.variant, world.needs[n]
    taken = {it.limit for it in s.slots if it[1:] != (n, "live")}
    slots = s.slots | {Slot(limit, n) for limit in needs if limit not in taken}
    if taken & set(needs) or (s.charged and not variant.charges_at_dispatch):
        return f"{n} waits", put(s._replace(slots=slots) if variant.keeps_partial else s, n, "waiting")
    return f"start {n}", put(s, n, "running")._replace(slots=slots, charged=True, starts=s.starts + 1)


def take_over(s, n, world):
    for previous, at in enumerate(s.jobs):
        ended = {Slot(limit, previous, "ended") for limit in world.needs[n]}
        if at == "done" and world.needs[previous] == world.needs[n] and ended <= s.slots and not s.charged:
            slots = s.slots - ended | {Slot(limit, n, "passed") for limit in world.needs[n]}
            after = put(s, n, "running")._replace(slots=slots, charged=True, starts=s.starts + 1)
            yield f"{n} takes over from {previous}", after


def crash(s, variant):
    """Handlers keep running while PostgreSQL recovers."""
    kept = (it for it in s.slots if it.run != "live" or variant.flushes_new_slots)
    slots = frozenset(it._replace(run="reverted") if it.run == "passed" else it for it in kept)
    if s.faults and slots != s.slots:
        yield "PostgreSQL crashes", s._replace(slots=slots, faults=s.faults - 1)


def end(s, n, variant):
    yield f"complete {n}", put(mark(s, n, "ended"), n, "done")
    if s.faults:
        s = s._replace(faults=s.faults - 1)
        charged = s.charged and not variant.refunds_failures
        yield f"retry {n}", put(mark(s, n, "ended"), n, "waiting")._replace(charged=charged)
        yield f"kill the worker of {n}", put(mark(s, n, "lost"), n, "queued")


def free(s, world):
    variant = world.variant
    expires = {"lost": variant.expires, "live": not variant.renews, "reverted": not variant.renews_predecessors}
    for slot in s.slots:
        without = s._replace(slots=s.slots - {slot})
        if slot.run == "ended":
            yield f"release {slot}", without
            if s.faults:
                repeated = without._replace(faults=s.faults - 1, repeats=s.repeats | {slot.job})
                yield f"release {slot} without a confirmation", repeated
        elif expires.get(slot.run):
            yield f"{slot} expires", without
    for n in s.repeats:
        # A run's own rows are gone, but a counter cannot tell whose slot it gives back.
        slots = frozenset(it for it in s.slots if not (variant.counts and it.limit in world.needs[n]))
        yield f"release {n} again", s._replace(slots=slots, repeats=s.repeats - {n})


def steps(s, world):
    variant = world.variant
    yield "tick", s._replace(charged=False, starts=0)
    yield from free(s, world)
    yield from crash(s, variant)
    for n, at in enumerate(s.jobs):
        if at == "waiting" and not (variant.charges_at_dispatch and s.charged):
            yield f"publish {n}", put(s, n, "queued")._replace(charged=s.charged or variant.charges_at_dispatch)
        elif at == "queued":
            yield start(s, n, world)
            yield from take_over(s, n, world)
        elif at == "running":
            yield from end(s, n, variant)


def violations(s, world):
    running = "".join(world.needs[n] for n, at in enumerate(s.jobs) if at == "running")
    if len(running) > len(set(running)):
        yield SLOTS
    if s.starts > 1:
        yield RATE
    if any(it.run in IN_USE and s.jobs[it.job] != "running" for it in s.slots):
        yield ALL_OR_NONE
    if s.slots and "running" not in s.jobs and not any(free(s, world)):
        yield FREED


def search(world, look_for=INVARIANTS):
    first = State(("waiting",) * len(world.needs), world.faults)
    return breadth.search(first, lambda s: steps(s, world), lambda s: violations(s, world), look_for)


def bad(name, invariant, needs=World.needs, **flags):
    return World(name, faults=2, variant=Variant(**flags), needs=needs), invariant


BUNDLE = ("ab", "ab", "b")
DESIGN = (World("three jobs and three faults"), World("two jobs of one bundle", needs=BUNDLE))
BAD = (
    bad("a job keeps one slot while it waits for another", ALL_OR_NONE, keeps_partial=True),
    bad("slots are a counter", SLOTS, counts=True),
    bad("a slot lasts for a fixed time", SLOTS, renews=False),
    bad("a new slot is not flushed", SLOTS, flushes_new_slots=False),
    bad("only the running job of a bundle is renewed", SLOTS, BUNDLE, renews_predecessors=False),
    bad("a dead worker's slot never expires", FREED, expires=False),
    bad("the rate is decided when a job is published", RATE, charges_at_dispatch=True),
    bad("the rate is charged in the job's transaction", RATE, refunds_failures=True),
)
