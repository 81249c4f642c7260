"""Search a small world breadth first for the shortest path to a violation."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import TypeVar

S = TypeVar("S")


def search(
    start: S,
    steps: Callable[[S], Iterable[tuple[str, S]]],
    violations: Callable[[S], Iterable[str]],
    look_for: Container[str],
    limit: int = 400_000,
) -> tuple[str, int, list[str]]:
    """Return the first violated invariant or "", the number of states, and the path to the violation."""
    predecessors: dict[S, tuple[S | None, str]] = {start: (None, "start")}
    todo = [start]
    for s in todo:
        for invariant in violations(s):
            if invariant in look_for:
                return invariant, len(todo), _path_to(predecessors, s)
        for label, after in steps(s):
            if after not in predecessors:
                predecessors[after] = (s, label)
                todo.append(after)
                assert len(todo) < limit, "the bounds of the world are too wide"
    return "", len(todo), []


def _path_to(predecessors: dict[S, tuple[S | None, str]], s: S) -> list[str]:
    path: list[str] = []
    at: S | None = s
    while at is not None:
        before, label = predecessors[at]
        path.append(f"{label}: {at}")
        at = before
    return path[::-1]
