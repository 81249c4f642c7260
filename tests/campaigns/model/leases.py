"""A model of one job with `atomic=False`: its claim, its lease, a step behind `once()` and a waiter for its lock."""

from dataclasses import dataclass
from typing import NamedTuple

from harness.delivery.admission import DeliveryFacts, NextStep, Stored, admit

from . import breadth

ALONE = "two runs overlap only if a worker froze"
ONCE = "the step behind once() commits at most once"
COMPLETE = "a job that is done has committed its step"
OWN_CLAIM = "only the newest run records the outcome"
KEPT = "at quiescence the job is done or a dead letter"
FREED = "at quiescence no lease or waiter is left"
INVARIANTS = (ALONE, ONCE, COMPLETE, OWN_CLAIM, KEPT, FREED)
PRODUCER, NO_CLAIM = -1, 0
MAX_DELIVERIES = 2


@dataclass(frozen=True)
class Variant:
    """The defaults are the design. Each flag removes one of its safeguards."""

    claim_stores_message: bool = True
    grace_after_outage: bool = True
    checks_lease: bool = True
    outcome_checks_claim: bool = True
    fence_shares_transaction: bool = True
    expiry_frees_lock: bool = True
    relay_wakes_waiters: bool = True


@dataclass(frozen=True)
class World:
    name: str
    variant: Variant = Variant()
    faults: int = 2


class Run(NamedTuple):
    """A delivery in a worker. `at` is received, claimed, fenced, written or recording."""

    message: int
    claim: int = NO_CLAIM
    at: str = "received"
    frozen: bool = False


class State(NamedTuple):
    queue: tuple[int, ...]
    faults: int
    runs: tuple[Run, ...] = ()
    fence: str | None = None
    #: The generation of the inbox row, and whether the relay may publish it.
    row: int | None = None
    due: bool = False
    generations: int = 0
    crashes: int = 0
    #: The claim that holds the lease and the lock, and whether it has gone unrenewed for a whole lease.
    lease: int = NO_CLAIM
    expired: bool = False
    lock: int = NO_CLAIM
    waiter: bool = False
    once: bool = False
    writes: int = 0
    froze: bool = False
    finished_by_old_run: bool = False


def move(s, run, new, **changes):
    runs = list(s.runs)
    runs.remove(run)
    return s._replace(runs=tuple(sorted(runs + [new] * (new is not None))), **changes)


def publish(s, message):
    return s._replace(queue=tuple(sorted({*s.queue, message})))


def is_running(run):
    return run.at in ("claimed", "fenced", "written")


def steps(s, variant):
    for message in s.queue if len(s.runs) < 2 else ():
        runs = tuple(sorted((*s.runs, Run(message))))
        yield "receive", s._replace(queue=tuple(other for other in s.queue if other != message), runs=runs)
    yield from relay(s, variant)
    if s.faults and s.lease:
        yield "a long outage ends", s._replace(faults=s.faults - 1, expired=True, due=s.row == s.lease)
    if s.lock and s.fence == "claimed" and not s.waiter:
        yield "another job waits for the lock", s._replace(waiter=True)
    for run in s.runs:
        if run.frozen:
            yield "the worker thaws", move(s, run, run._replace(frozen=False))
            continue
        yield from faults(s, run)
        yield from work(s, run, variant) if is_running(run) else deliver(s, run, variant)


def relay(s, variant):
    is_renewed = any(run.claim == s.lease and is_running(run) and not run.frozen for run in s.runs)
    if s.lease and s.expired and is_renewed:
        yield "renew", s._replace(expired=False, due=False)
    if s.lease and not s.expired and not is_renewed:
        yield "the lease runs out", s._replace(expired=True)
    # The grace period lasts until a live worker has renewed.
    if s.lease and s.expired and not (is_renewed and variant.grace_after_outage):
        lock = NO_CLAIM if variant.expiry_frees_lock else s.lock
        yield "expire", s._replace(lease=NO_CLAIM, expired=False, lock=lock, due=s.due or s.row == s.lease)
    if s.due and s.row is not None:
        yield "publish", publish(s._replace(due=False), s.row)
    if s.waiter and not s.lock and variant.relay_wakes_waiters:
        yield "wake a missed waiter", s._replace(waiter=False)


def faults(s, run):
    if not s.faults:
        return
    left = s.faults - 1
    yield "the worker is killed", publish(move(s, run, None, faults=left), run.message)
    if is_running(run):
        yield "its process is killed", move(s, run, run._replace(at="recording"), faults=left)
        yield "the worker freezes", move(s, run, run._replace(frozen=True), faults=left, froze=True)
        yield "the broker redelivers", publish(s._replace(faults=left), run.message)


def deliver(s, run, variant):
    generation = None if run.message == PRODUCER else run.message
    has_expired = s.row == generation and not (variant.checks_lease and s.lease == s.row)
    stored = Stored(s.fence, s.row, claim_abandoned=s.row is not None and (run.claim == s.row or has_expired))
    step, new = admit(DeliveryFacts(generation), stored).step, s.generations + 1
    if step is NextStep.RUN and run.at == "received":
        row = new if variant.claim_stores_message else None
        changes = {"fence": "claimed", "row": row, "due": False, "generations": new, "lease": new, "expired": False}
        yield "claim", move(s, run, Run(run.message, new, "claimed"), lock=new, **changes)
    elif step is NextStep.ABANDONED:
        ended = move(release(s, s.row), run, None, crashes=s.crashes + 1)
        if ended.crashes >= MAX_DELIVERIES:
            yield "dead letter", ended._replace(fence="dead", row=None, due=False)
        else:
            yield "reschedule", ended._replace(fence="waiting", row=new, due=True, generations=new)
    else:
        yield "not the owner: acknowledge", move(s, run, None)


def work(s, run, variant):
    if run.at == "claimed" and s.once:
        yield "skip the step", move(s, run, run._replace(at="written"))
    elif run.at == "claimed" and not variant.fence_shares_transaction:
        yield "commit the fence alone", move(s, run, run._replace(at="fenced"), once=True)
    elif run.at != "written":
        yield "commit the step", move(s, run, run._replace(at="written"), once=True, writes=s.writes + 1)
    elif s.fence == "claimed" and (s.row in (run.claim, None) or not variant.outcome_checks_claim):
        is_old = s.row not in (run.claim, None)
        done = move(release(s, run.claim), run, None, fence="done", row=None, due=False, finished_by_old_run=is_old)
        yield "done, and the process dies before it wakes the waiter", done
        yield "done", done._replace(waiter=False)
    else:
        yield "too late: acknowledge", move(s, run, None)


def release(s, claim):
    return s._replace(lease=NO_CLAIM, expired=False, lock=NO_CLAIM) if s.lease == claim else s


def violations(s, variant):
    if sum(map(is_running, s.runs)) > 1 and not s.froze:
        yield ALONE
    if s.writes > 1:
        yield ONCE
    if s.fence == "done" and not s.writes:
        yield COMPLETE
    if s.finished_by_old_run:
        yield OWN_CLAIM
    if not (s.queue or s.runs or any(relay(s, variant))):
        if s.fence not in ("done", "dead"):
            yield KEPT
        if s.lease or s.lock or s.waiter:
            yield FREED


def search(world, look_for=INVARIANTS):
    start, variant = State((PRODUCER,), world.faults), world.variant
    return breadth.search(start, lambda s: steps(s, variant), lambda s: violations(s, variant), look_for)


DESIGN = (World("four faults", faults=4),)
BAD = (
    (World("the claim stores no message", Variant(claim_stores_message=False)), KEPT),
    (World("leases expire right after an outage", Variant(grace_after_outage=False)), ALONE),
    (World("a due claim counts as abandoned", Variant(checks_lease=False)), ALONE),
    (World("any run may complete the job", Variant(outcome_checks_claim=False)), OWN_CLAIM),
    (World("once() commits by itself", Variant(fence_shares_transaction=False)), COMPLETE),
    (World("expiry keeps the lock", Variant(expiry_frees_lock=False), faults=3), FREED),
    (World("only a release wakes waiters", Variant(relay_wakes_waiters=False)), FREED),
)
