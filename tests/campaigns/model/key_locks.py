"""A model of key locks, which stop the relay while an open transaction could still enqueue an earlier job.

Three transactions enqueue under one key and draw numbers from one sequence. They may interleave freely between any
two statements of the polling relay.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.campaigns.model import breadth

COMMITS = "no job commits ahead of one that was already sent"
FIRST = "the earliest committed job is sent first"
LATER = "a job does not wait for a later transaction"
INVARIANTS = (COMMITS, FIRST, LATER)


class Transaction(NamedTuple):
    """`since` is the number in its lock (0 if none), `number` is its job's, and `seen` means the job is visible."""

    at: str = "begins"  # then: counted, locked, numbered, committed, ended
    since: int = 0
    number: int = 0
    locked: bool = False
    seen: bool = False


class Poll(NamedTuple):
    """The relay's reads so far: a number, the locks and the committed jobs."""

    drawn: int = 0
    locks: tuple[int, ...] | None = None
    jobs: tuple[int, ...] | None = None


class State(NamedTuple):
    """The complete state of the model."""

    transactions: tuple[Transaction, ...]
    poll: Poll = Poll()
    polls: int = 0
    last: int = 0
    """The last number that was drawn."""
    sent: tuple[int, ...] = ()
    broken: str = ""


@dataclass(frozen=True)
class Variant:
    """Switches that introduce known faults. The defaults are the design."""

    locks_first: bool = True  # False: the job is numbered before the lock is taken
    frees_last: bool = True  # False: the lock is released before the job is visible
    relay_draws: bool = True  # False: the relay sends jobs enqueued after it read the locks
    locks_before_jobs: bool = True  # False: the relay reads the jobs before the locks
    numbered_locks: bool = True  # False: a lock does not record when it was taken


@dataclass(frozen=True)
class World:
    """The bounds of a search."""

    name: str
    transactions: int = 3
    polls: int = 2
    variant: Variant = field(default_factory=Variant)

    def start(self) -> State:
        return State((Transaction(),) * self.transactions, polls=self.polls)


def steps(s: State, world: World) -> Iterator[tuple[str, State]]:
    """Yield all possible next steps."""
    for number, transaction in enumerate(s.transactions):
        for label, after, draws in _enqueues(transaction, s.last + 1, world.variant):
            transactions = (*s.transactions[:number], after, *s.transactions[number + 1 :])
            late = after.seen and not transaction.seen and any(after.number < sent for sent in s.sent)
            broken = COMMITS if late else s.broken
            yield (
                f"{number} {label}",
                _normalize(s._replace(transactions=transactions, last=s.last + draws, broken=broken)),
            )
    if s.polls:
        for label, polled in _relay_steps(s, world.variant):
            yield label, _normalize(polled)


def _normalize(s: State) -> State:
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
    poll = s.poll
    used = {0, poll.drawn, *(poll.locks or ()), *(poll.jobs or ()), *s.sent}
    for t in transactions:
        used.add(t.since)
        used.add(t.number)
    low = {number: rank for rank, number in enumerate(sorted(used))}

    def several(numbers: tuple[int, ...] | None) -> tuple[int, ...] | None:
        return numbers and tuple([low[number] for number in numbers])

    renumbered = [Transaction(t.at, low[t.since], low[t.number], t.locked, t.seen) for t in transactions]
    return State(
        tuple(sorted(renumbered)),
        Poll(low[poll.drawn], several(poll.locks), several(poll.jobs)),
        s.polls,
        len(low) - 1,
        several(s.sent) or (),
        s.broken,
    )


def _enqueues(t: Transaction, fresh: int, v: Variant) -> Iterator[tuple[str, Transaction, int]]:
    """Yield a transaction's next steps, with the count of sequence numbers that each draws."""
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


def _relay_steps(s: State, v: Variant) -> Iterator[tuple[str, State]]:
    """Yield the relay's next statement. The last one reads the jobs and decides."""
    poll = s.poll
    locks = tuple(sorted(t.since for t in s.transactions if t.locked))
    jobs = tuple(sorted(t.number for t in s.transactions if t.seen and t.number not in s.sent))
    if not poll.drawn:
        yield "the relay draws", s._replace(poll=poll._replace(drawn=s.last + 1), last=s.last + 1)
    elif poll.jobs is None and not v.locks_before_jobs:
        yield "the relay reads the jobs", s._replace(poll=poll._replace(jobs=jobs))
    elif poll.locks is None:
        yield "the relay reads the locks", s._replace(poll=poll._replace(locks=locks))
    else:
        yield _decides(s._replace(poll=Poll(), polls=s.polls - 1), poll, jobs if poll.jobs is None else poll.jobs, v)


def _decides(s: State, poll: Poll, jobs: tuple[int, ...], v: Variant) -> tuple[str, State]:
    assert poll.locks is not None
    if not jobs:
        return "the relay finds nothing", s
    first = jobs[0]
    if v.relay_draws and first > poll.drawn:
        return f"the relay leaves {first} for its next poll", s
    earlier = [since for since in poll.locks if since < first]
    if earlier or (poll.locks and not v.numbered_locks):
        return f"the relay holds {first}", s if earlier else s._replace(broken=LATER)
    passed = any(t.seen and t.number < first and t.number not in s.sent for t in s.transactions)
    return f"the relay sends {first}", s._replace(sent=(*s.sent, first), broken=FIRST if passed else s.broken)


def search(world: World, look_for: tuple[str, ...] = INVARIANTS) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    return breadth.search(world.start(), lambda s: steps(s, world), lambda s: [s.broken], look_for, limit=200_000)


DESIGN = (
    World("three transactions, one poll", polls=1),
    World("two transactions, three polls", transactions=2, polls=3),
)
BAD = (
    (World("numbered before locking", transactions=2, variant=Variant(locks_first=False)), COMMITS),
    (World("the lock is released too early", transactions=2, variant=Variant(frees_last=False)), COMMITS),
    (World("a job is newer than the lock snapshot", transactions=2, variant=Variant(relay_draws=False)), COMMITS),
    (World("jobs are read before locks", transactions=2, variant=Variant(locks_before_jobs=False)), FIRST),
    (World("locks without a number", transactions=2, variant=Variant(numbered_locks=False)), LATER),
)
