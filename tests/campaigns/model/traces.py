"""Check that an observed trace is a path of the model.

A trace lists the committed state after each transaction that changed it. In between, the model may take steps that
commit nothing, such as receiving a message or losing a worker.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple, TypeVar

from .spec import State, World
from .steps import steps

S = TypeVar("S", bound=Hashable)


class Observation(NamedTuple):
    """One job's committed state. `tries` counts the attempts in its inbox row, or is None without a row."""

    fence: str = ""
    tries: int | None = None
    letter: str = ""
    effects: int = 0


class StateLimitExceeded(Exception):
    """The search exceeded its state limit."""


#: Budgets of (crashes, redeliveries, lost responses) that may explain a trace, most likely first.
BUDGETS = (
    (0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1), (1, 1, 0), (2, 0, 0), (1, 0, 1), (0, 1, 1), (0, 2, 0), (2, 1, 0),
    (1, 1, 1), (1, 2, 0), (3, 0, 0), (2, 2, 0), (2, 1, 1), (3, 1, 1),
)  # fmt: skip


def seen(s: State) -> Observation:
    """Return the observable part of a state."""
    return Observation(s.fence, None if s.row is None else s.row.attempts, s.letter, s.effects)


def first_mismatch(
    trace: Sequence[Observation], world: World, limit: int = 60_000, budgets: Sequence[tuple[int, int, int]] = BUDGETS
) -> int | None:
    """Return the index of the first transaction that no path of the model explains, or None.

    Raises `StateLimitExceeded` if the result depends on a fault budget that needs more than `limit` states.
    """
    furthest, cut_off = 0, False
    for crashes, duplicates, losses in budgets:
        try:
            index = _explained(trace, replace(world, crashes=crashes, duplicates=duplicates, losses=losses), limit)
        except StateLimitExceeded:
            cut_off = True
            continue
        if index is None:
            return None
        furthest = max(furthest, index)
    if cut_off:
        raise StateLimitExceeded(world.name)
    return furthest


def _explained(trace: Sequence[Observation], world: World, limit: int) -> int | None:
    def after(s: State) -> Iterable[State]:
        return (then for _, then, _ in steps(s, world))

    return explained(trace, world.start(), after, seen, limit)


def explained(
    trace: Sequence[Observation],
    start: S,
    after: Callable[[S], Iterable[S]],
    observe: Callable[[S], Observation],
    limit: int,
) -> int | None:
    """Like `first_mismatch`, for any model. `after` gives a state's successors, and `observe` its observable part."""
    here = [start]
    for index, wanted in enumerate(trace):
        here = list(_next(here, wanted, after, observe, limit))
        if not here:
            return index
    return None


def _next(
    here: Iterable[S],
    wanted: Observation,
    after: Callable[[S], Iterable[S]],
    observe: Callable[[S], Observation],
    limit: int,
) -> set[S]:
    """Return the states that match `wanted` and follow `here` by hidden steps and one observable step."""
    found: set[S] = set()
    todo = list(here)
    known = set(todo)
    while todo:
        s = todo.pop()
        before = observe(s)
        for then in after(s):
            if (now := observe(then)) == wanted:
                found.add(then)
            if now == before and then not in known:
                known.add(then)
                todo.append(then)
        if len(known) > limit:
            raise StateLimitExceeded(str(wanted))
    return found
