"""A model of `harness.cancel()` racing the commits of a job with `status=True`.

The canceller, each commit and each retry decision lock the job's outcome row. A transaction is split into two steps,
locking that row and committing, so that every other step can happen between them.
"""

from dataclasses import dataclass
from typing import NamedTuple

from . import breadth

NO_EFFECT = 'after "cancelled", nothing more commits'
TOO_LATE = 'after "too_late", the job is done or had failed'
ENDS = "a cancelled job ends as a cancelled dead letter"
REPLAYS = "a cancellation does not apply to a later replay"
INVARIANTS = (NO_EFFECT, TOO_LATE, ENDS, REPLAYS)
PARTS = 3


class State(NamedTuple):
    """`worker` and `canceller` are each one's next step, and `locked_by` holds the outcome row."""

    faults: int
    fence: str = "waiting"
    written: int = 0
    requested: bool = False
    locked_by: str | None = None
    worker: str = "start"
    canceller: str = "read"
    #: The parts that were written when the canceller got its answer.
    written_at_answer: int = 0
    replayed: bool = False
    #: Whether the canceller acted after the replay.
    cancelled_replay: bool = False


@dataclass(frozen=True)
class World:
    """The defaults are the design. Each flag removes one of its safeguards."""

    name: str
    faults: int = 3
    commit_locks: bool = True
    checkpoint_checks: bool = True
    verdict_locks: bool = True
    verdict_clears: bool = True
    canceller_rereads: bool = True


def steps(s, world):
    yield from work(s, world)
    yield from cancel(s, world)
    if s.fence in ("failed", "cancelled") and not s.replayed:
        yield "replay", s._replace(fence="waiting", worker="start", replayed=True)


def unlock(s, owner):
    return s._replace(locked_by=None) if s.locked_by == owner else s


def work(s, world):
    if s.worker == "ended":
        return
    if s.faults and s.worker != "start":
        yield "the worker is killed", unlock(s, "worker")._replace(worker="start", faults=s.faults - 1)
    match s.worker:
        case "start":
            yield "take the fence", s._replace(worker="fail" if s.requested else "run")
        case "run":
            if s.faults:
                yield "the handler raises", s._replace(worker="fail", faults=s.faults - 1)
            if not (world.checkpoint_checks or s.written == PARTS - 1):
                yield "skip the outcome row", s._replace(worker="commit")
            elif not world.commit_locks:
                yield "read the outcome row", s._replace(worker="fail" if s.requested else "commit")
            elif s.locked_by is None:
                locked = s._replace(worker="commit", locked_by="worker")
                yield "lock the outcome row", s._replace(worker="fail") if s.requested else locked
        case "commit":
            after = unlock(s, "worker")._replace(written=s.written + 1)
            if after.written == PARTS:
                yield "commit", after._replace(fence="done", worker="ended")
            else:
                yield "checkpoint", after._replace(worker="start")
        case "fail" if s.locked_by is None or not world.verdict_locks:
            owner = "worker" if world.verdict_locks else s.locked_by
            yield "take the request", s._replace(worker="revoke" if s.requested else "decide", locked_by=owner)
        case "revoke":
            ended = unlock(s, "worker")._replace(fence="cancelled", worker="ended")
            yield "record the cancellation", ended._replace(requested=not world.verdict_clears)
        case "decide":
            yield "retry", unlock(s, "worker")._replace(worker="start")
            yield "dead letter", unlock(s, "worker")._replace(fence="failed", worker="ended")


def cancel(s, world):
    def answer(text, **changes):
        after = unlock(s, "canceller")._replace(canceller=text, written_at_answer=s.written, **changes)
        return f'answer "{text}"', after._replace(cancelled_replay=s.replayed)

    match s.canceller:
        case "read" if s.fence != "waiting":
            yield answer("too_late")
        case "read":
            yield "see a live lease", s._replace(canceller="lock")
            if s.worker == "start":
                yield answer("cancelled", fence="cancelled", worker="ended")
        case "lock" if s.locked_by is None:
            yield "write the request", s._replace(canceller="reread", locked_by="canceller")
        case "reread" if s.fence != "waiting" and world.canceller_rereads:
            yield answer("too_late")
        case "reread":
            yield "see an unfinished job", s._replace(canceller="commit")
        case "commit":
            yield answer("cancelled", requested=True)


def violations(s):
    applies = s.cancelled_replay == s.replayed
    if s.canceller == "cancelled" and applies:
        if s.written != s.written_at_answer or s.fence == "done":
            yield NO_EFFECT
        if s.fence == "failed":
            yield ENDS
    if s.canceller == "too_late" and applies and s.fence not in ("done", "failed"):
        yield TOO_LATE
    if s.fence == "cancelled" and not applies:
        yield REPLAYS


def search(world, look_for=INVARIANTS):
    return breadth.search(State(world.faults), lambda s: steps(s, world), violations, look_for)


DESIGN = (World("three parts, three faults and a replay"),)
BAD = (
    (World("a commit reads the outcome row without locking it", commit_locks=False), NO_EFFECT),
    (World("a checkpoint ignores the outcome row", checkpoint_checks=False), NO_EFFECT),
    (World("the canceller trusts its first read", canceller_rereads=False), NO_EFFECT),
    (World("the retry decision does not lock the outcome row", verdict_locks=False), ENDS),
    (World("the dead letter leaves the request behind", verdict_clears=False), REPLAYS),
)
