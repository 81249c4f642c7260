"""``python -m tests.campaigns.model [--deep]``: search every world, print what was found."""

from __future__ import annotations

import sys
import time
from typing import Any

from . import checkpoints, contents, key_locks, order, outside
from .search import search
from .worlds import BAD, DEEP, DESIGN

SMALL: dict[str, Any] = {
    "order": order,
    "outside": outside,
    "contents": contents,
    "key locks": key_locks,
    "checkpoints": checkpoints,
}


def main() -> int:
    """Return 0 if the design holds and every known-bad variant violates its invariant."""
    wrong = 0
    for world in DESIGN + (DEEP if "--deep" in sys.argv[1:] else ()):
        began = time.monotonic()
        result = search(world, limit=5_000_000)
        print(f"{result}  ({time.monotonic() - began:.1f} s)", flush=True)
        wrong += bool(result.broken)
    for world, promise in BAD:
        result = search(world, look_for=(promise,))
        print(f"\nknown bad: {result}", flush=True)
        wrong += result.broken != promise
    wrong += sum(search_small(model, name) for name, model in SMALL.items())
    return 1 if wrong else 0


def search_small(model: Any, name: str) -> int:
    """Search every world of a small model and return the number of unexpected results.

    A known-bad variant must violate its own invariant, but may violate others first.
    """
    wrong = 0
    for world, promise in (*((one, "") for one in model.DESIGN), *model.BAD):
        broken, states, way = model.search(world, (promise,) if promise else model.PROMISES)
        said = f"BROKEN: {broken}" if broken else "holds"
        print(f"{'known bad: ' if promise else ''}{name}: {world.name}: {states} states: {said}", flush=True)
        print("".join(f"  {step}\n" for step in way), end="")
        wrong += broken != promise
    return wrong


if __name__ == "__main__":
    sys.exit(main())
