"""A model of key locks, which stop the relay while an open transaction could still enqueue an earlier job.

Three transactions enqueue under one key and draw numbers from one sequence. They may interleave freely between any
two statements of the polling relay.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.campaigns.model import breadth

COMMITS = "no job is committed before one that was sent"
FIRST = "of the committed jobs the first is sent"
LATER = "a job does not wait for a transaction that came after it"
PROMISES = (COMMITS, FIRST, LATER)


class Transaction(NamedTuple):
    """`since`: the number in its lock, 0 without one; `number`: its job's. `seen`: its job is committed."""

    at: str = "begins"  # then: counted, locked, numbered, committed, ended
    since: int = 0
    number: int = 0
    locked: bool = False
    seen: bool = False


class Look(NamedTuple):
    """The relay's reads so far: a number, the locks and the committed jobs."""

    drawn: int = 0
    locks: tuple[int, ...] | None = None
    jobs: tuple[int, ...] | None = None


class State(NamedTuple):
    """The complete state of the model."""

    transactions: tuple[Transaction, ...]
    look: Look = Look()
    looks: int = 0
    last: int = 0
    """The last number that was drawn."""
    sent: tuple[int, ...] = ()
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    locks_first: bool = True  # False: the job has its number before the transaction has its lock
    frees_last: bool = True  # False: the lock is gone before the job can be seen
    relay_draws: bool = True  # False: it also sends a job that was not there when it read the locks
    locks_before_jobs: bool = True  # False: it reads the jobs, then the locks
    numbered_locks: bool = True  # False: a lock does not say when it was taken


@dataclass(frozen=True)
class World:
    """The bounds of a search."""

    name: str
    transactions: int = 3
    looks: int = 2
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        return State((Transaction(),) * self.transactions, looks=self.looks)


def steps(s: State, world: World) -> Iterator[tuple[str, State]]:
    """Yield all possible next steps."""
    for number, transaction in enumerate(s.transactions):
        for label, after, draws in _enqueues(transaction, s.last + 1, world.variant):
            transactions = (*s.transactions[:number], after, *s.transactions[number + 1 :])
            late = after.seen and not transaction.seen and any(after.number < sent for sent in s.sent)
            broken = COMMITS if late else s.broken
            yield f"{number} {label}", _plain(s._replace(transactions=transactions, last=s.last + draws, broken=broken))
    if s.looks:
        for label, looked in _looks(s, world.variant):
            yield label, _plain(looked)


def _plain(s: State) -> State:
    """Normalize the numbers and sort the transactions, to merge equivalent states."""
    transactions = [
        Transaction(
            t.at,
            t.since if t.locked or t.at == "counted" else 0,
            t.number if t.seen or t.at != "ended" else 0,
            t.locked,
            t.seen,
        )
        for t in s.transactions
    ]
    look = s.look
    used = {0, look.drawn, *(look.locks or ()), *(look.jobs or ()), *s.sent}
    for t in transactions:
        used.add(t.since)
        used.add(t.number)
    low = {number: rank for rank, number in enumerate(sorted(used))}

    def several(numbers: tuple[int, ...] | None) -> tuple[int, ...] | None:
        return numbers and tuple([low[number] for number in numbers])

    renumbered = [Transaction(t.at, low[t.since], low[t.number], t.locked, t.seen) for t in transactions]
    return State(
        tuple(sorted(renumbered)),
        Look(low[look.drawn], several(look.locks), several(look.jobs)),
        s.looks,
        len(low) - 1,
        several(s.sent) or (),
        s.broken,
    )


def _enqueues(t: Transaction, fresh: int, v: Variant) -> Iterator[tuple[str, Transaction, int]]:
    """What a transaction does next, and how many numbers it draws for it."""
    match t.at:
        case "begins":
            yield "draws for its lock", t._replace(at="counted", since=fresh), 1
        case "counted" if v.locks_first:
            yield "takes its lock", t._replace(at="locked", locked=True), 0
        case "counted":
            yield "draws for its job", t._replace(at="locked", number=fresh), 1
        case "locked" if v.locks_first:
            yield "draws for its job", t._replace(at="numbered", number=fresh), 1
        case "locked":
            yield "takes its lock", t._replace(at="numbered", locked=True), 0
        case "numbered":
            yield "commits", t._replace(at="committed", seen=v.frees_last, locked=v.frees_last), 0
            yield "rolls back", t._replace(at="ended", locked=False), 0
        case "committed":
            yield "ends", t._replace(at="ended", seen=True, locked=False), 0


def _looks(s: State, v: Variant) -> Iterator[tuple[str, State]]:
    """The relay's next statement. The last one reads the jobs and decides."""
    look = s.look
    locks = tuple(sorted(t.since for t in s.transactions if t.locked))
    jobs = tuple(sorted(t.number for t in s.transactions if t.seen and t.number not in s.sent))
    if not look.drawn:
        yield "the relay draws", s._replace(look=look._replace(drawn=s.last + 1), last=s.last + 1)
    elif look.jobs is None and not v.locks_before_jobs:
        yield "the relay reads the jobs", s._replace(look=look._replace(jobs=jobs))
    elif look.locks is None:
        yield "the relay reads the locks", s._replace(look=look._replace(locks=locks))
    else:
        yield _decides(s._replace(look=Look(), looks=s.looks - 1), look, jobs if look.jobs is None else look.jobs, v)


def _decides(s: State, look: Look, jobs: tuple[int, ...], v: Variant) -> tuple[str, State]:
    assert look.locks is not None
    if not jobs:
        return "the relay finds nothing", s
    first = jobs[0]
    if v.relay_draws and first > look.drawn:
        return f"the relay leaves {first} for its next look", s
    earlier = [since for since in look.locks if since < first]
    if earlier or (look.locks and not v.numbered_locks):
        return f"the relay holds {first}", s if earlier else s._replace(broken=LATER)
    passed = any(t.seen and t.number < first and t.number not in s.sent for t in s.transactions)
    return f"the relay sends {first}", s._replace(sent=(*s.sent, first), broken=FIRST if passed else s.broken)


def search(world: World, look_for: tuple[str, ...] = PROMISES) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    return breadth.search(world.start(), lambda s: steps(s, world), lambda s: [s.broken], look_for, limit=200_000)


DESIGN = (
    World("three transactions, one look", looks=1),
    World("two transactions, three looks", transactions=2, looks=3),
)
BAD = (
    (World("the number before the lock", transactions=2, variant=Variant(locks_first=False)), COMMITS),
    (World("the lock is gone too early", transactions=2, variant=Variant(frees_last=False)), COMMITS),
    (World("a job that came after the locks", transactions=2, variant=Variant(relay_draws=False)), COMMITS),
    (World("the jobs before the locks", transactions=2, variant=Variant(locks_before_jobs=False)), FIRST),
    (World("locks without a number", transactions=2, variant=Variant(numbered_locks=False)), LATER),
)
