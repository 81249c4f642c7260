"""The factors, the combinations that the documentation rules out, and covering arrays of the rest."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import product
from math import prod
from operator import itemgetter
from typing import Any

from covertable import criteria
from covertable.main import Controller

from harness.options import OPTIONS
from tests.campaigns.pairs.case import Case, Stack, expand
from tests.campaigns.pairs.options import ROWS, SET_ELSEWHERE
from tests.rigs.apps.adapters import ADAPTERS

Factors = dict[str, list[Any]]
Plan = dict[Stack, list[Case]]
#: Some factors, and a function that returns whether their values go together.
Rule = tuple[tuple[str, ...], Callable[..., bool]]

POOLS = ["prefork", "threads", "gevent", "solo"]
POOLERS = ["direct", "pgbouncer"]
#: Each is a method of `sends.Sender`.
SENDS = [
    *("delay", "countdown", "expires", "expired", "two_queues", "enqueue_two_queues", "priority", "twice", "by_name"),
    *("enqueue", "ordered", "sending", "sql", "beat"),
    *("chain_first", "chain_last", "group", "chord_member", "chord_body", "link", "errback"),
]
#: `app.Attempt.act` is the handler's part of each, and `script.Script` the operator's.
EVENTS = [
    *("success", "error", "retry_later", "self_retry", "not_ready", "checkpoint", "soft_timeout", "outage"),
    *("permanent", "exhausted", "replay", "killed", "restart", "cancel_waiting", "cancel_running", "pause", "erase"),
]
_TRACKED_EVENTS = {"success", "self_retry", "permanent", "replay", "killed", "restart", "pause", "erase"}
#: Celery calls an errback that is a plain task as a function.
_JOB_SENDS = {"errback", "expired", "enqueue_two_queues", "twice", "enqueue", "ordered", "sql"}
#: The factors that rules apply to, those that exclude the most first.
_SEARCH_ORDER = ("level", "pool", "option", "second", "event", "send", "adapter", "pooler")
_CONFLICTS = [
    *({"together", other} for other in ("lock", "unique", "limits", "status", "effects")),
    {"unique", "on_dead"},
]


def list_options(names: Iterable[str] = tuple(option.name for option in OPTIONS)) -> list[str]:
    """Return the rows of these options. Raise LookupError if an option has none, or a row has no option."""
    rows = {name: [row for row in ROWS if row.partition("/")[0] == name] for name in names if name not in SET_ELSEWHERE}
    if missing := [name for name, found in rows.items() if not found]:
        raise LookupError(f"Add a row for {', '.join(missing)} to tests/campaigns/pairs/options.py.")
    listed = [row for found in rows.values() for row in found]
    if unknown := ROWS.keys() - set(listed):
        raise LookupError(f"Remove {', '.join(sorted(unknown))} from tests/campaigns/pairs/options.py.")
    return listed


def list_factors() -> Factors:
    options = ["none", *list_options()]
    return {
        "level": ["atomic", "non_atomic", "tracked"],
        "option": options,
        "second": options,
        "send": SENDS,
        "event": EVENTS,
        "burst": [1, 8],
        "adapter": list(ADAPTERS),
        "pool": POOLS,
        "pooler": POOLERS,
    }


def _can_combine(option: str, second: str) -> bool:
    if option.partition("/")[0] == second.partition("/")[0]:
        return option == "none"
    return not any(conflict <= expand(option, second) for conflict in _CONFLICTS)


def _suits_level(option: str, level: str) -> bool:
    if level == "tracked":
        return option == "none"
    return level == "atomic" or expand(option).isdisjoint({"together", "defer_commits"})


def _suits_send(option: str, send: str) -> bool:
    return "unique" not in expand(option) or send not in ("ordered", "chain_first", "chord_member")


def _suits_event(option: str, event: str) -> bool:
    if event == "checkpoint":
        return expand(option).isdisjoint({"together", "effects"})
    return (option, event) != ("together/batch", "self_retry")


def _suits_pool(option: str, level: str, pool: str) -> bool:
    return "effects" not in expand(option) or level != "atomic" or pool == "prefork"


RULES: list[Rule] = [
    (("option", "second"), _can_combine),
    (("option", "second", "level"), lambda a, b, level: level != "atomic" or not {"lock", "effects"} <= expand(a, b)),
    *(((slot, "level"), _suits_level) for slot in ("option", "second")),
    *(((slot, "send"), _suits_send) for slot in ("option", "second")),
    *(((slot, "event"), _suits_event) for slot in ("option", "second")),
    *(((slot, "level", "pool"), _suits_pool) for slot in ("option", "second")),
    (("level", "send"), lambda level, send: level != "tracked" or send not in _JOB_SENDS),
    (("level", "event"), lambda level, event: level != "tracked" or event in _TRACKED_EVENTS),
    (("level", "pool"), lambda level, pool: level != "atomic" or pool != "gevent"),
    (("event", "pool"), lambda event, pool: pool == "prefork" or event not in ("killed", "soft_timeout")),
    # The other events need a run.
    (("send", "event"), lambda send, event: send != "expired" or event in ("success", "replay", "pause", "erase")),
]


def is_allowed(row: dict[str, Any]) -> bool:
    return all(allows(*(row[name] for name in names)) for names, allows in RULES)


def _list_waiting_options() -> list[str]:
    """Return the options that make jobs wait for each other or for PostgreSQL. They have the most ways to interact."""
    return [row for row in list_options() if expand(row) & {"unique", "limits", "lock", "status"}]


def choose_stacks(seed: int) -> list[Stack]:
    """Return every adapter on every pool. They alternate between the poolers, and the next seed swaps those."""
    return [
        Stack(adapter, pool, POOLERS[(row + column + seed) % 2])
        for row, adapter in enumerate(ADAPTERS)
        for column, pool in enumerate(POOLS)
        if (adapter, pool) != ("asyncpg", "gevent")
    ]


class Array(Controller):  # type: ignore[misc]
    """A covering array of the rows that `rules` allow. The library's own constraints take minutes for this model."""

    def __init__(self, factors: Factors, rules: list[Rule], strength: int, seed: int) -> None:
        super().__init__(factors, strength, criterion=criteria.simple)
        self.rules = [(set(names), itemgetter(*names), cache(allows)) for names, allows in rules]
        self.rng = random.Random(seed)
        # Its serial numbers count through the values of all factors.
        self.values = [value for values in factors.values() for value in values]
        wanted = [each for each in sorted(self.incomplete) if self.storable(self.get_candidate(each)) is not None]
        self.rng.shuffle(wanted)
        # Each row starts with values of the largest factors, which decide how many rows are needed.
        wanted.sort(key=lambda each: -prod(len(factors[self.parents[serial]]) for serial in each))
        self.incomplete = {each: each for each in wanted}

    def storable(self, candidate: list[tuple[str, int]], row: dict[str, int] | None = None) -> int | None:
        added: int | None = super().storable(candidate, row)
        if added is None:
            return None
        serials = (self.row if row is None else row) | dict(candidate)
        return added if self.can_complete({name: self.values[serial] for name, serial in serials.items()}) else None

    def consume_pairs(self, row: dict[str, int]) -> None:
        """Also mark as covered what the row would cover with its two options swapped."""
        offset = self.serials["second"][0] - self.serials["option"][0]
        super().consume_pairs(row)
        super().consume_pairs(row | {"option": row["second"] - offset, "second": row["option"] + offset})

    def can_complete(self, row: dict[str, Any], added: str | None = None) -> bool:
        """Return whether the rules allow a row with these values. All but `added` have been checked, if it is given."""
        for names, get_values, allows in self.rules:
            if (added is None or added in names) and row.keys() >= names and not allows(*get_values(row)):
                return False
        name = next((name for name in _SEARCH_ORDER if name not in row), None)
        return name is None or any(self.can_complete(row | {name: value}, name) for value in self.factors[name])

    def list_rows(self) -> Iterator[dict[str, Any]]:
        for row in self.make_async():
            yield row
            # Where any value would do, the library takes the heaviest. Varying that covers many more triples.
            self.weights = {
                name: {index: self.rng.random() for index in range(len(values))}
                for name, values in self.factors.items()
            }


def cover(factors: Factors, stacks: Sequence[Stack], strength: int, seed: int, prefix: str) -> Plan:
    """Return cases on these stacks that contain every allowed combination of `strength` values."""
    plan: Plan = {}
    factors = factors | {name: list(dict.fromkeys(getattr(one, name) for one in stacks)) for name in Stack._fields}
    rules = [*RULES, (Stack._fields, lambda *stack: stack in stacks)]
    for number, row in enumerate(Array(factors, rules, strength, seed).list_rows()):
        stack = Stack(*(row.pop(name) for name in Stack._fields))
        plan.setdefault(stack, []).append(Case(f"{prefix}{number}", **row))
    return plan


def plan_pairs(seed: int) -> Plan:
    """Cover every pair of values."""
    return cover(list_factors(), choose_stacks(seed), 2, seed, "pair")


def plan_alone(seed: int) -> Plan:
    """Combine each option that makes jobs wait with each event, without a third value that could hide a fault."""
    rng, plan = random.Random(seed), dict[Stack, list[Case]]()
    places = list(product(("atomic", "non_atomic"), choose_stacks(seed)))
    for number, (option, event) in enumerate(product(_list_waiting_options(), EVENTS)):
        row = {"option": option, "second": "none", "send": "delay", "event": event, "burst": 4}
        level, stack = next(
            (level, stack)
            for level, stack in rng.sample(places, len(places))
            if is_allowed(row | {"level": level} | stack._asdict())
        )
        plan.setdefault(stack, []).append(Case(f"alone{number}", level, **row))
    return plan


def plan_sample(seed: int, strength: int, values: int, stacks: int) -> Plan:
    """Cover every pair or triple of a few values of each factor, which the seed chooses."""
    rng, factors = random.Random(seed), list_factors()
    chosen = rng.sample(_list_waiting_options(), (values + 1) // 2)
    options = ["none", *chosen, *rng.sample([row for row in factors["option"][1:] if row not in chosen], values // 2)]
    factors |= {"option": options, "second": options}
    factors |= {name: rng.sample(factors[name], values) for name in ("send", "event")}
    on_pool = {pool: [stack for stack in choose_stacks(seed) if stack.pool == pool] for pool in POOLS}
    pools = ["prefork", *rng.sample(POOLS[1:], stacks - 1)]
    prefix = {2: "slice", 3: "triple"}[strength]
    return cover(factors, [rng.choice(on_pool[pool]) for pool in pools], strength, seed, prefix)


def plan_triples(seed: int) -> Plan:
    return plan_sample(seed, strength=3, values=5, stacks=3)


def plan_slice(seed: int) -> Plan:
    return plan_sample(seed, strength=2, values=5, stacks=2)
