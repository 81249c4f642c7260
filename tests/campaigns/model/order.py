"""A model of three jobs under one ordering key, with relays, duplicates, dead letters and replays.

A job's number is drawn when it is enqueued, and transactions commit in any order. `key_locks` models how the relay
detects open transactions, and the main model covers the fence.

An external job holds no lock while its handler runs, so only its inbox row records the claim.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

ORDER = "a job starts only when no earlier job is waiting, sent or running"
COMMITS = "no job commits ahead of one that has started"
APART = "jobs with one key never run concurrently"
BLOCKED = "no job starts behind a dead letter that blocks its key"
ONCE = "each job takes effect once"
TERMINATES = "from every state, all jobs can finish without outside help"
INVARIANTS = (ORDER, COMMITS, APART, BLOCKED, ONCE, TERMINATES)


class Row(NamedTuple):
    """The job's inbox row. `position` is the job's number, except after a known-bad replay."""

    position: int
    generation: int = 0
    due: bool = True
    leased: bool = False
    parked: bool = False
    claimed: str = ""  # "", held, or over (expired without completing)


class Job(NamedTuple):
    """A job's committed state. Only the checker sees `begun`, which records that a run has started."""

    transaction: str = ""  # "", open, committed, rolled back
    row: Row | None = None
    letter: str = ""  # "", pending, replayed, closed
    effects: int = 0
    begun: bool = False


class State(NamedTuple):
    """The complete state of the model."""

    jobs: tuple[Job, ...]
    queue: tuple[tuple[int, int], ...] = ()  # (job, generation)
    running: tuple[tuple[int, int], ...] = ()  # in a transaction that holds the key's lock
    calling: tuple[tuple[int, int], ...] = ()  # claimed, and in no transaction
    wakeups: int = 0  # commits that have not yet woken the next job
    expiries: int = 0
    duplicates: int = 0
    crashes: int = 0
    failures: int = 0
    deaths: int = 0
    replays: int = 0
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    waits_for_open: bool = True  # wait for a transaction that may still commit an older job
    first_only: bool = True  # only the key's oldest row may be sent
    waiting_counts: bool = True  # a row awaiting a retry still precedes the others
    rechecks_turn: bool = True  # a delivery rechecks its turn when it starts
    locks_key: bool = True
    replay_keeps_place: bool = True
    letter_blocks: bool = True
    repairs: bool = True
    claim_is_a_lease: bool = True  # the relay treats the key of a claimed row as busy
    checks_claims: bool = True  # a starting delivery checks for other claims on its key


@dataclass(frozen=True)
class World:
    """The bounds of a search. With `blocks`, a dead letter blocks its key until an operator discards it."""

    name: str
    jobs: int = 3
    blocks: bool = False
    external: tuple[int, ...] = ()  # the jobs with external effects
    expiries: int = 0
    duplicates: int = 0
    crashes: int = 0
    failures: int = 0
    deaths: int = 0
    replays: int = 0
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        return State(
            (Job(),) * self.jobs,
            expiries=self.expiries,
            duplicates=self.duplicates,
            crashes=self.crashes,
            failures=self.failures,
            deaths=self.deaths,
            replays=self.replays,
        )


Step = tuple[str, State, bool]


def change(s: State, number: int, **values: object) -> State:
    """Return the state with one job changed."""
    jobs = list(s.jobs)
    jobs[number] = jobs[number]._replace(**values)
    return s._replace(jobs=tuple(jobs))


def row_of(s: State, number: int) -> Row:
    row = s.jobs[number].row
    assert row is not None
    return row


def is_first(s: State, number: int, world: World) -> bool:
    """Whether the job has no older row and no blocking dead letter ahead of it."""
    position = row_of(s, number).position
    for other, job in enumerate(s.jobs):
        if other == number:
            continue
        if world.variant.first_only and job.row is not None and job.row.position < position:
            counts = world.variant.waiting_counts or job.row.due
            if counts:
                return False
        if world.blocks and world.variant.letter_blocks and job.letter in ("pending", "replayed") and other < position:
            return False
    return True


def is_free(s: State, number: int) -> bool:
    return not any(job.row is not None and job.row.leased for n, job in enumerate(s.jobs) if n != number)


def none_open_before(s: State, number: int) -> bool:
    return not any(job.transaction == "open" for job in s.jobs[:number])


def steps(s: State, world: World) -> Iterator[Step]:
    """Yield each possible step, its resulting state and whether it needs a fault or other outside event."""
    for number in range(len(s.jobs)):
        yield from _producer(s, number)
        yield from _relay(s, number, world)
        yield from _operator(s, number, world)
    for message in sorted(set(s.queue)):
        yield f"{message} begins", _begin(s, message, world), False
        if s.duplicates:
            yield f"{message} twice", s._replace(queue=_with(s.queue, message), duplicates=s.duplicates - 1), True
    for message in s.running:
        if message[0] in world.external:
            yield from _claims(s, message, world)
        else:
            yield from _ends(s, message, world)
    for message in s.calling:
        yield from _ends(s, message, world)
    if s.wakeups:
        yield "wake the next job", _unpark(s)._replace(wakeups=s.wakeups - 1), False
        if s.crashes:
            yield "crash before waking the next job", s._replace(wakeups=s.wakeups - 1, crashes=s.crashes - 1), True
    if world.variant.repairs:
        first = _oldest(s)
        if first is not None and row_of(s, first).parked and is_first(s, first, world) and is_free(s, first):
            yield "mend", _unpark(s), False


def _producer(s: State, number: int) -> Iterator[Step]:
    job = s.jobs[number]
    if job.transaction == "" and (number == 0 or s.jobs[number - 1].transaction != ""):
        yield f"{number} is enqueued", change(s, number, transaction="open"), False
    if job.transaction == "open":
        after = change(s, number, transaction="committed", row=Row(number))
        late = any(other.begun for other in s.jobs[number + 1 :])
        yield f"{number} commits", after._replace(broken=COMMITS if late else s.broken), False
        yield f"{number} rolls back", change(s, number, transaction="rolled back"), False


def _relay(s: State, number: int, world: World) -> Iterator[Step]:
    row = s.jobs[number].row
    if row is None:
        return
    if row.claimed == "held":
        if not any(other == number for other, _ in s.calling):  # a running process is killed before its claim expires
            after = row._replace(claimed="over", leased=False)
            yield f"the claim of {number} expires", change(s, number, row=after), False
    elif not row.due:
        yield f"{number} is due", change(s, number, row=row._replace(due=True)), False
    elif row.leased:
        if s.expiries:
            yield (
                f"the lease of {number} expires",
                change(s, number, row=row._replace(leased=False))._replace(expiries=s.expiries - 1),
                True,
            )
    elif not row.parked:
        turn = is_first(s, number, world) and is_free(s, number)
        if turn or row.claimed == "over":  # an expired claim only needs its dead letter, so order does not apply
            if not turn or none_open_before(s, number) or not world.variant.waits_for_open:
                sent = change(s, number, row=row._replace(leased=True))
                yield f"send {number}", sent._replace(queue=_with(s.queue, (number, row.generation))), False
        else:
            yield f"{number} is parked", change(s, number, row=row._replace(parked=True)), False


def _operator(s: State, number: int, world: World) -> Iterator[Step]:
    job = s.jobs[number]
    if job.letter != "pending":
        return
    if s.replays:
        position = number if world.variant.replay_keeps_place else len(s.jobs) + number
        after = change(s, number, letter="replayed", row=Row(position, generation=3 - s.replays))
        yield f"replay {number}", after._replace(replays=s.replays - 1), True
    if world.blocks:
        yield f"discard {number}", change(s, number, letter="closed")._replace(wakeups=s.wakeups + 1), False


def _begin(s: State, message: tuple[int, int], world: World) -> State:
    """Start a delivery, unless it is a duplicate, stale, already running or out of turn."""
    number, generation = message
    s = s._replace(queue=_without(s.queue, message))
    job = s.jobs[number]
    if job.row is None or job.row.generation != generation:
        return s
    if any(other == number for other, _ in (*s.running, *s.calling)):
        return s  # the fence is locked or claimed, and the running delivery keeps the row
    if job.row.claimed:
        return _unknown(s, number)
    taken = world.variant.locks_key and bool(s.running)
    if world.variant.checks_claims:
        taken = taken or any(
            n != number and x.row is not None and x.row.claimed == "held" for n, x in enumerate(s.jobs)
        )
    if taken or (world.variant.rechecks_turn and not is_first(s, number, world)):
        return change(s, number, row=job.row._replace(leased=False))._replace(wakeups=min(s.wakeups + 1, 2))
    broken = s.broken
    before = s.jobs[:number]
    if any(other.row is not None for other in before):
        broken = broken or ORDER
    if world.blocks and any(other.letter in ("pending", "replayed") for other in before):
        broken = broken or BLOCKED
    if s.running or s.calling:
        broken = broken or APART
    return change(s, number, begun=True)._replace(running=_with(s.running, message), broken=broken)


def _unknown(s: State, number: int) -> State:
    """Turn an abandoned claim into a dead letter."""
    return change(s, number, row=None, letter="pending")._replace(wakeups=min(s.wakeups + 1, 2))


def _claims(s: State, message: tuple[int, int], world: World) -> Iterator[Step]:
    """Commit the claim, or kill the worker before it does."""
    number, generation = message
    claim = generation + 100
    row = row_of(s, number)._replace(generation=claim, claimed="held", leased=world.variant.claim_is_a_lease)
    idle = s._replace(running=_without(s.running, message))
    calling = _with(s.calling, (number, claim))
    yield f"{number} is claimed", change(idle, number, row=row)._replace(calling=calling), False
    if s.crashes:
        again = idle._replace(queue=_with(s.queue, message), crashes=s.crashes - 1)
        yield f"the worker of {number} is killed before it claims", again, True


def _ends(s: State, message: tuple[int, int], world: World) -> Iterator[Step]:
    number, generation = message
    job = s.jobs[number]
    claimed = message in s.calling
    if claimed:
        idle = s._replace(calling=_without(s.calling, message))
    else:
        idle = s._replace(running=_without(s.running, message))
    passed = idle._replace(wakeups=min(s.wakeups + 1, 2))
    row = row_of(s, number)
    closed = "closed" if job.letter else ""
    done = change(passed, number, row=None, letter=closed, effects=job.effects + 1)
    yield f"{number} succeeds", done, False
    if s.failures:
        fresh = generation % 100 + 10
        later = row._replace(generation=fresh, due=False, leased=False, parked=False, claimed="")
        yield f"{number} fails", change(passed, number, row=later)._replace(failures=s.failures - 1), True
    if s.deaths:
        yield f"{number} dies", change(passed, number, row=None, letter="pending")._replace(deaths=s.deaths - 1), True
    if s.crashes and claimed:  # the broker's message is stale, because the row now owns the job
        yield f"the worker of {number} is killed", idle._replace(crashes=s.crashes - 1), True
        yield f"the child of {number} is killed", _unknown(idle, number)._replace(crashes=s.crashes - 1), True
    elif s.crashes:
        again = idle._replace(queue=_with(s.queue, message), crashes=s.crashes - 1)
        yield f"the worker of {number} is killed", again, True


def _oldest(s: State) -> int | None:
    places = [(job.row.position, number) for number, job in enumerate(s.jobs) if job.row is not None]
    return min(places)[1] if places else None


def _unpark(s: State) -> State:
    """Make the key's oldest row due again."""
    first = _oldest(s)
    return s if first is None else change(s, first, row=row_of(s, first)._replace(parked=False))


def _with(items: tuple[tuple[int, int], ...], one: tuple[int, int]) -> tuple[tuple[int, int], ...]:
    return tuple(sorted((*items, one)))


def _without(items: tuple[tuple[int, int], ...], one: tuple[int, int]) -> tuple[tuple[int, int], ...]:
    rest = list(items)
    rest.remove(one)
    return tuple(rest)


def ended(s: State) -> bool:
    """Whether all transactions have ended and no job is waiting or running."""
    return all(job.transaction in ("committed", "rolled back") and job.row is None for job in s.jobs) and not (
        s.queue or s.running or s.calling
    )


def search(world: World, look_for: tuple[str, ...] = INVARIANTS, limit: int = 600_000) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    start = world.start()
    predecessors: dict[State, tuple[State | None, str]] = {start: (None, "start")}
    order = [start]
    before: dict[State, list[State]] = {}
    for s in order:
        broken = s.broken or (ONCE if any(job.effects > 1 for job in s.jobs) else "")
        if broken in look_for:
            return broken, len(order), _path_to(predecessors, s)
        for label, after, helped in steps(s, world):
            if after not in predecessors:
                predecessors[after] = (s, label)
                order.append(after)
                if len(order) > limit:
                    raise MemoryError(f"{world.name}: more than {limit} states")
            if not helped:
                before.setdefault(after, []).append(s)
    can_end = {s for s in order if ended(s)}
    todo = list(can_end)
    while todo:
        for s in before.get(todo.pop(), ()):
            if s not in can_end:
                can_end.add(s)
                todo.append(s)
    stuck = next((s for s in order if s not in can_end), None) if TERMINATES in look_for else None
    return ("", len(order), []) if stuck is None else (TERMINATES, len(order), _path_to(predecessors, stuck))


def _path_to(predecessors: dict[State, tuple[State | None, str]], s: State | None) -> list[str]:
    path = []
    while s is not None:
        s, label = predecessors[s]
        path.append(label)
    return path[::-1]


DESIGN = (
    World("leases expire, a message is duplicated, a worker dies", expiries=2, duplicates=1, crashes=1),
    World("a run fails, a worker dies, a message is duplicated", failures=1, crashes=1, duplicates=1),
    World("a job dies and is replayed, a lease ends", deaths=1, replays=1, expiries=1),
    World("a job dies and is replayed, a run fails", jobs=2, deaths=1, replays=1, failures=1, crashes=1, duplicates=1),
    World("a dead job blocks, is replayed and dies again", blocks=True, deaths=2, replays=1, expiries=1),
    World(
        "a dead job blocks, is replayed, crashes",
        jobs=2,
        blocks=True,
        deaths=1,
        replays=1,
        crashes=1,
        expiries=1,
        failures=1,
    ),
    World("two external jobs, one fails, a worker dies", external=(0, 1), jobs=2, failures=1, crashes=2, duplicates=1),
    World("external behind a replay, a lease ends", external=(1,), deaths=1, replays=1, expiries=1),
    World("external behind an external replay", external=(0, 1), jobs=2, deaths=1, replays=1, failures=1, expiries=1),
    World("external, killed behind a replay", external=(1,), jobs=2, deaths=1, replays=1, crashes=1, expiries=1),
    World("external, killed, blocks, replayed", external=(0, 1), blocks=True, crashes=1, replays=1, expiries=1),
)
BAD = (
    (World("sent before an open transaction has ended", jobs=2, variant=Variant(waits_for_open=False)), COMMITS),
    (World("sent before older rows", jobs=2, variant=Variant(first_only=False)), ORDER),
    (World("a retry lets its successor pass", jobs=2, failures=1, variant=Variant(waiting_counts=False)), ORDER),
    (
        World(
            "a delivery does not recheck its turn", jobs=2, deaths=1, replays=1, variant=Variant(rechecks_turn=False)
        ),
        ORDER,
    ),
    (
        World(
            "a delivery does not lock its key",
            jobs=2,
            deaths=1,
            replays=1,
            expiries=1,
            variant=Variant(locks_key=False),
        ),
        APART,
    ),
    (
        World("a replay takes a new position", jobs=2, deaths=1, replays=1, variant=Variant(replay_keeps_place=False)),
        ORDER,
    ),
    (
        World("a dead letter does not block", jobs=2, blocks=True, deaths=1, variant=Variant(letter_blocks=False)),
        BLOCKED,
    ),
    (
        World(
            "neither relay nor delivery checks for a claim",
            jobs=2,
            external=(1,),
            deaths=1,
            replays=1,
            variant=Variant(claim_is_a_lease=False, checks_claims=False),
        ),
        APART,
    ),
    (
        World(
            "only the relay checks for a claim",
            jobs=2,
            external=(1,),
            deaths=1,
            replays=1,
            expiries=1,
            variant=Variant(checks_claims=False),
        ),
        APART,
    ),
    (World("a lost wakeup is never repaired", jobs=2, crashes=1, variant=Variant(repairs=False)), TERMINATES),
)
