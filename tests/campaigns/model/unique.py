"""A model of the jobs of one unique key: sends that commit in any order, merges, failures, replays and kills."""

from dataclasses import dataclass, field
from typing import NamedTuple

from . import breadth

FOLLOWED = "every committed send is followed by a run that starts after it"
ALONE = "runs of one key never overlap"
NEWEST = "a job is only merged into a newer one"
COUNTED = "a merge does not hide failed attempts"
ENDS = "at quiescence no job is left waiting"
INVARIANTS = (FOLLOWED, ALONE, NEWEST, COUNTED, ENDS)
MAX_ATTEMPTS = 2
ENDED = ("rolled back", "dropped", "merged", "done", "dead")


class Job(NamedTuple):
    """A send. `sees` is the set of committed sends when its work began, which a checkpoint preserves."""

    at: str = "unsent"
    attempts: int = 0
    sees: frozenset[int] | None = None


class State(NamedTuple):
    jobs: tuple[Job, ...]
    faults: int
    #: The committed sends that no finished run has followed yet.
    owed: frozenset[int] = frozenset()
    #: The leases on the key, as (job, whether its worker is alive).
    holders: frozenset[tuple[int, bool]] = frozenset()
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """The defaults are the design. Each flag removes one of its safeguards."""

    senders_merge: bool = False
    merges_into_running: bool = False
    retry_collides: bool = False
    keeps_checkpoint: bool = False
    forgets_attempts: bool = False
    last_delivery_survives: bool = False
    leases_key: bool = True


@dataclass(frozen=True)
class World:
    name: str
    sends: int = 3
    faults: int = 2
    variant: Variant = field(default_factory=Variant)


def put(s, number, **changes):
    return s._replace(jobs=tuple(job._replace(**changes) if n == number else job for n, job in enumerate(s.jobs)))


def send(s, n, variant):
    match s.jobs[n].at:
        case "unsent" if n == 0 or s.jobs[n - 1].at != "unsent":
            is_duplicate = variant.senders_merge and any(job.at in ("open", "stored", "waiting") for job in s.jobs)
            yield f"send {n}", put(s, n, at="told duplicate" if is_duplicate else "open")
        case "open":
            yield f"commit {n}", put(s, n, at="stored")._replace(owed=s.owed | {n})
            yield f"roll back {n}", put(s, n, at="rolled back")
        case "told duplicate":
            yield f"commit {n}", put(s, n, at="dropped")._replace(owed=s.owed | {n})


def merge(s, n, variant):
    """Merge the waiting jobs, as job `n` is screened. One whose fence is locked, or that holds the key, is left out."""
    s = put(s, n, at="waiting")
    holding = {number for number, _ in s.holders}
    if variant.merges_into_running and holding - {n}:
        return put(s, n, at="merged")
    group = [number for number, job in enumerate(s.jobs) if job.at == "waiting" and number not in holding]
    if len(group) < 2:
        return s
    survivor = n if variant.last_delivery_survives and n in group else max(group)
    failed = max(s.jobs[number].attempts for number in group)
    for number in group:
        if number != survivor:
            s = put(s, number, at="merged", attempts=0, sees=None)
    s = put(s, survivor, sees=s.jobs[survivor].sees if variant.keeps_checkpoint else None)
    s = s if variant.forgets_attempts else put(s, survivor, attempts=failed)
    broken = NEWEST if survivor < max(group) else COUNTED if s.jobs[survivor].attempts < failed else ""
    return s._replace(broken=broken)


def run(s, n, variant):
    job, released = s.jobs[n], s._replace(holders=s.holders - {(n, True)})
    yield f"complete {n}", put(released, n, at="done", attempts=0, sees=None)._replace(owed=s.owed - job.sees)
    if not s.faults:
        return
    released = released._replace(faults=s.faults - 1)
    collides = variant.retry_collides and any(other.at == "waiting" for other in s.jobs)
    for label, sees in (("", None), (" after a checkpoint", job.sees)):
        if job.attempts + 1 < MAX_ATTEMPTS:
            at = "stuck" if collides else "waiting"
            yield f"retry {n}{label}", put(released, n, at=at, attempts=job.attempts + 1, sees=sees)
        killed = released._replace(holders=released.holders | ({(n, False)} if variant.leases_key else set()))
        yield f"kill the worker of {n}{label}", put(killed, n, at="waiting", sees=sees)
    yield f"dead letter {n}", put(released, n, at="dead", attempts=0, sees=None)._replace(owed=s.owed - job.sees)


def steps(s, world):
    variant = world.variant
    for n, job in enumerate(s.jobs):
        yield from send(s, n, variant)
        if job.at in ("stored", "waiting"):
            yield f"screen {n}", merge(s, n, variant)
        if job.at == "waiting":
            yield f"take the fence of {n}", put(s, n, at="fenced")
        elif job.at == "fenced" and s.holders:
            yield f"{n} waits for the key", put(s, n, at="waiting")
        elif job.at == "fenced":
            started = put(s, n, at="running", sees=s.owed if job.sees is None else job.sees)
            yield f"start {n}", started._replace(holders=frozenset({(n, True)} if variant.leases_key else ()))
        elif job.at == "running":
            yield from run(s, n, variant)
        elif job.at == "dead" and s.faults:
            yield f"replay {n}", put(s, n, at="stored")._replace(faults=s.faults - 1)
        if (n, False) in s.holders:
            yield f"the lease of {n} expires", s._replace(holders=s.holders - {(n, False)})


def violations(s):
    if s.broken:
        yield s.broken
    if sum(job.at == "running" for job in s.jobs) > 1:
        yield ALONE
    if all(job.at in ENDED for job in s.jobs) and s.owed:
        yield FOLLOWED
    if all(job.at in (*ENDED, "stuck") for job in s.jobs) and any(job.at == "stuck" for job in s.jobs):
        yield ENDS


def search(world, look_for=INVARIANTS):
    return breadth.search(State((Job(),) * world.sends, world.faults), lambda s: steps(s, world), violations, look_for)


def bad(name, invariant, **flags):
    return World(name, sends=2, faults=1, variant=Variant(**flags)), invariant


DESIGN = (World("three sends and two faults"),)
BAD = (
    bad("the sender is told of a duplicate that then rolls back", FOLLOWED, senders_merge=True),
    bad("a running job swallows its successor", FOLLOWED, merges_into_running=True),
    bad("a retry collides with a waiting job", ENDS, retry_collides=True),
    bad("the survivor resumes from its checkpoint", FOLLOWED, keeps_checkpoint=True),
    bad("the survivor starts with no attempts", COUNTED, forgets_attempts=True),
    bad("a replay or late message displaces newer arguments", NEWEST, last_delivery_survives=True),
    bad("a run does not hold its key", ALONE, leases_key=False),
)
