"""The combinations and the numbers that the app, the driver and the oracle agree on. Imports nothing of the product."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

#: Workers read `BULK` only after the restart. Until then it stands for a queue with a long backlog.
URGENT, BULK = "urgent", "bulk"
#: Seconds for a countdown, an explicit retry, a debounce and between two starts under a rate.
COUNTDOWN, RETRY_AFTER, DEBOUNCE, SPACING = 1.5, 1.0, 1.0, 0.25
MAX_WAIT, SLOTS, IN_FLIGHT = 3.0, 2, 2
#: The most connections that the application's own pool opens in one process.
APP_POOL = 5
#: The options that an option is useless or rejected without.
IMPLIED = {"claim_margin": "effects", "unknown": "effects", "max_replays": "can_replay", "max_age": "can_replay"}


class Stack(NamedTuple):
    """The factors that need a worker of their own."""

    adapter: str
    pool: str
    pooler: str

    def __str__(self) -> str:
        return "-".join(self)

    @property
    def concurrency(self) -> int:
        return {"prefork": 4, "threads": 4, "solo": 1, "gevent": 100}[self.pool]

    @property
    def workers(self) -> int:
        """A single solo worker could never overlap two jobs."""
        return 2 if self.pool == "solo" else 1


@dataclass(frozen=True)
class Case:
    """One task, how it is sent and what happens to it. An option is a name from `OPTIONS`, or `name/variant`."""

    name: str
    level: str
    option: str
    second: str
    send: str
    event: str
    burst: int

    def __str__(self) -> str:
        return f"{self.name} [{self.level} {self.option}+{self.second} {self.send} {self.event} x{self.burst}]"

    @cached_property
    def options(self) -> frozenset[str]:
        return expand(self.option, self.second)

    def has(self, *options: str) -> bool:
        return not self.options.isdisjoint(options)

    @property
    def attempts(self) -> int:
        return 4 if self.has("policy") else 3

    @property
    def backoff(self) -> float:
        """The policy's seconds between attempts."""
        return 4.0 if self.event == "outage" else 0.6 if self.has("policy") else 0.3

    def note(self, number: int) -> str:
        """Return the argument that identifies a send, and that erasure must remove."""
        return f"private-{self.name}-{number}-"


def expand(*options: str) -> frozenset[str]:
    """Return the options together with their names without a variant, and the options that they imply."""
    names = {option.partition("/")[0] for option in options}
    return frozenset({*options, *names, *(IMPLIED[name] for name in names & IMPLIED.keys())} - {"none"})


def write_plan(folder: Path, stack: Stack, cases: list[Case]) -> None:
    (folder / "plan.json").write_text(json.dumps({"stack": stack, "cases": [asdict(case) for case in cases]}))


def read_plan(folder: Path) -> tuple[Stack, list[Case]]:
    plan = json.loads((folder / "plan.json").read_text())
    return Stack(*plan["stack"]), [Case(**case) for case in plan["cases"]]
