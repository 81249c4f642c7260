"""`python -m tests.campaigns.model [--deep]`: search every model and print the results."""

from __future__ import annotations

import sys
import time
from typing import Any

from . import cancellation, checkpoints, contents, key_locks, leases, limits, order, outside, unique
from .search import search
from .worlds import BAD, DEEP, DESIGN

SMALL: dict[str, Any] = {
    "order": order,
    "outside": outside,
    "contents": contents,
    "key locks": key_locks,
    "checkpoints": checkpoints,
    "cancellation": cancellation,
    "leases": leases,
    "unique": unique,
    "limits": limits,
}


def main() -> int:
    """Return 0 if the design holds and every known-bad variant violates its invariant."""
    wrong = 0
    for world in DESIGN + (DEEP if "--deep" in sys.argv[1:] else ()):
        began = time.monotonic()
        result = search(world, limit=5_000_000)
        print(f"{result}  ({time.monotonic() - began:.1f} s)", flush=True)
        wrong += bool(result.broken)
    for world, invariant in BAD:
        result = search(world, look_for=(invariant,))
        print(f"\nknown bad: {result}", flush=True)
        wrong += result.broken != invariant
    wrong += sum(search_small(model, name) for name, model in SMALL.items())
    return 1 if wrong else 0


def search_small(model: Any, name: str) -> int:
    """Search every world of a small model and return the number of unexpected results.

    A known-bad variant must violate its own invariant, but may violate others first.
    """
    wrong = 0
    for world, invariant in (*((one, "") for one in model.DESIGN), *model.BAD):
        broken, states, path = model.search(world, (invariant,) if invariant else model.INVARIANTS)
        status = f"BROKEN: {broken}" if broken else "holds"
        print(f"{'known bad: ' if invariant else ''}{name}: {world.name}: {states} states: {status}", flush=True)
        print("".join(f"  {step}\n" for step in path), end="")
        wrong += broken != invariant
    return wrong


if __name__ == "__main__":
    sys.exit(main())
