"""A model of one job that commits its parts with `job.checkpoint()`, waits for `lock=` and ends with `job.commit()`."""

from dataclasses import dataclass
from typing import NamedTuple

from harness.delivery.admission import DeliveryFacts, NextStep, Stored, admit

from . import breadth

ONCE = "each part takes effect once, in order"
COMPLETE = "a job that is done has written all its parts"
KEPT = "at quiescence the job is done or a dead letter"
INVARIANTS = (ONCE, COMPLETE, KEPT)
PARTS = 3
PRODUCER = -1


class Run(NamedTuple):
    """A delivery in a worker. `part` is the next one that its handler writes; -1 before the handler is called."""

    message: int
    generation: int
    part: int = -1
    holds_fence: bool = False


class State(NamedTuple):
    queue: tuple[int, ...]
    faults: int
    runs: tuple[Run, ...] = ()
    fence: str | None = None
    row: int | None = None
    checkpoint: int = 0
    written: tuple[int, ...] = ()


@dataclass(frozen=True)
class World:
    """The defaults are the design. Each flag removes one of its safeguards."""

    name: str
    faults: int = 3
    compares_checkpoint: bool = True
    writes_row: bool = True
    replay_keeps_checkpoint: bool = True


def move(s, run, new, **changes):
    runs = list(s.runs)
    runs.remove(run)
    return s._replace(runs=tuple(sorted(runs + [new] * (new is not None))), **changes)


def publish(s, message):
    return s._replace(queue=tuple(sorted((*s.queue, message))))


def steps(s, world):
    held = any(run.holds_fence for run in s.runs)
    for index, message in enumerate(s.queue if len(s.runs) < 2 else ()):
        runs = tuple(sorted((*s.runs, Run(message, message))))
        yield "receive", s._replace(queue=s.queue[:index] + s.queue[index + 1 :], runs=runs)
    if s.row is not None and not held and not s.queue:
        yield "the lease expires and the relay sends", publish(s, s.row)
    if s.fence == "dead":
        checkpoint = s.checkpoint if world.replay_keeps_checkpoint else 0
        yield "replay", s._replace(fence="waiting", row=s.faults + 1, checkpoint=checkpoint)
    for run in s.runs:
        if s.faults:
            yield "the worker is killed", publish(move(s, run, None, faults=s.faults - 1), run.message)
        if run.holds_fence:
            yield from work(s, run, world)
        elif not held:
            yield from take_fence(s, run, world)


def take_fence(s, run, world):
    if run.generation == PRODUCER and s.row == 0:
        yield "count the redelivery", move(s, run, run._replace(generation=0))
    if run.part >= 0 and not world.writes_row:
        yield "continue", move(s, run, run._replace(holds_fence=True))
        return
    step = admit(DeliveryFacts(None if run.generation == PRODUCER else run.generation), Stored(s.fence, s.row)).step
    overtaken = world.compares_checkpoint and run.part not in (-1, s.checkpoint)
    if step is not NextStep.RUN or overtaken:
        yield "not the owner: acknowledge", move(s, run, None)
    else:
        part = s.checkpoint if run.part < 0 else run.part
        yield "take the fence", move(s, run, run._replace(part=part, holds_fence=True))


def work(s, run, world):
    written, generation = (*s.written, run.part), max(run.generation, 0)
    following = Run(run.message, generation, run.part + 1)
    if following.part == PARTS:
        # The delivery remains, so that it can still be killed or fail after job.commit().
        yield "job.commit()", move(s, run, following, written=written, fence="done", row=None)
    else:
        row = generation if world.writes_row else None
        yield (
            "checkpoint",
            move(s, run, following, written=written, fence="waiting", row=row, checkpoint=following.part),
        )
    if s.faults:
        yield "retry, or wait for the lock", move(s, run, None, fence="waiting", row=s.faults, faults=s.faults - 1)
        yield "dead letter", move(s, run, None, fence="dead", row=None, faults=s.faults - 1)


def violations(s):
    if s.written != tuple(range(len(s.written))):
        yield ONCE
    if s.fence == "done" and len(s.written) < PARTS:
        yield COMPLETE
    if not (s.queue or s.runs) and s.row is None and s.fence not in ("done", "dead"):
        yield KEPT


def search(world, look_for=INVARIANTS):
    return breadth.search(State((PRODUCER,) * 2, world.faults), lambda s: steps(s, world), violations, look_for)


DESIGN = (World("two deliveries and three faults"),)
BAD = (
    (World("an overtaken handler continues", compares_checkpoint=False), ONCE),
    (World("a checkpoint writes no inbox row", writes_row=False), KEPT),
    (World("a replay forgets the checkpoint", replay_keeps_checkpoint=False), ONCE),
)
