"""The kinds of jobs that a soak sends, and how each must end."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Kind:
    """A kind of job. `good` means that it eventually succeeds, and `weight` is its relative frequency.

    `via` is "send" (directly to the broker), "enqueue" (in the producer's transaction) or "receive" (from a source).
    """

    name: str
    task: str
    weight: int
    good: bool = True
    via: str = "send"

    @property
    def keyed(self) -> bool:
        """Whether the job has an ordering key whose order is checked."""
        return self.task == "keyed"


KINDS = (
    Kind("success", "credit", 30),
    Kind("slow", "credit", 8),
    Kind("transient", "fails_until", 10),
    Kind("crash", "kills_child", 4),
    Kind("loses its connection", "kills_connection", 3),
    Kind("chain", "step", 6),
    Kind("eta", "credit", 5),
    Kind("duplicate", "credit", 8),
    Kind("poison", "credit", 4, good=False),
    Kind("permanent", "permanent", 4, good=False),
    Kind("crash for ever", "kills_child", 1, good=False),
    Kind("external", "outside", 6),
    Kind("enqueue", "credit", 10, via="enqueue"),
    Kind("enqueue for later", "credit", 3, via="enqueue"),
    Kind("enqueue and send", "credit", 3, via="enqueue"),
    Kind("enqueue and roll back", "credit", 4, via="enqueue"),
    Kind("enqueue external", "outside", 6, via="enqueue"),
    Kind("enqueue not ready", "waits", 6, via="enqueue"),
    Kind("keyed", "keyed", 14, via="enqueue"),
    Kind("keyed transient", "keyed", 8, via="enqueue"),
    Kind("keyed crash", "keyed", 3, via="enqueue"),
    Kind("keyed permanent", "keyed", 3, good=False, via="enqueue"),
    Kind("keyed and roll back", "keyed", 3, via="enqueue"),
    Kind("received", "taken", 14, via="receive"),
    Kind("received twice", "taken", 6, via="receive"),
    Kind("received garbage", "taken", 3, good=False, via="receive"),
)
KEYS = tuple(f"key {number}" for number in range(6))


def draw(rng: random.Random) -> Kind:
    return rng.choices(KINDS, [kind.weight for kind in KINDS])[0]


def arguments(kind: Kind, rng: random.Random) -> dict[str, Any]:
    """Generate a job's arguments, except those that identify it."""
    match kind.name:
        case "slow":
            return {"pause": round(rng.uniform(0.2, 2.0), 2)}
        case "transient":
            return {"good": rng.choice((2, 3))}
        case "crash" | "loses its connection":
            return {"times": 1}
        case "poison":
            return {"points": rng.choice(("many", -5, None))}
        case "permanent" | "crash for ever" | "enqueue not ready":
            return {}
        case "chain":
            return {"how": rng.choice(("", "retry"))}
        case "external" | "enqueue external":
            return {"how": rng.choice(("", "", "transient"))}
        case "keyed transient" | "keyed crash" | "keyed permanent":
            return {"how": kind.name.split()[-1]}
        case "keyed" | "keyed and roll back":
            return {}
        case "received" | "received twice" | "received garbage":
            return {"item": f"item {rng.randint(1, 100)}", "fails": rng.random() < 0.2}
    return {"points": rng.randint(1, 100)}
