"""Check that a job's history is a path in the model. Jobs with external effects have their own model."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tests.campaigns.model import outside
from tests.campaigns.model.spec import Variant, World
from tests.campaigns.model.traces import BUDGETS, Observation, StateLimitExceeded, explained, first_mismatch
from tests.campaigns.soak.kinds import Kind

#: The maximum number of states to search between two transactions.
LIMIT = 60_000
#: The possible handler outcomes of the kinds for which `good` does not determine them.
OUTCOMES = {
    "crash": {"ok", "kill child"},
    "keyed crash": {"ok", "kill child"},
    "crash for ever": {"kill child"},
    "poison": {"invalid"},
    "received garbage": {"invalid"},
    "enqueue not ready": {"ok", "transient", "not ready"},
}
#: Fault budgets for external jobs: killed children, killed workers, lost responses and suspended processes.
EXTERNAL_BUDGETS = ((0, 0, 0, 0), (1, 0, 0, 0), (0, 1, 0, 0), (0, 0, 1, 0), (1, 1, 1, 0), (1, 1, 1, 1), (2, 3, 2, 1))


def find_mismatch(trace: list[Observation], kind: Kind) -> int | str | None:
    """Return None for a valid trace, the index of the first invalid step, or the kind's name if undecided."""
    if kind.task == "outside":
        return _find_external_mismatch(trace, kind)
    index, undecided = 0, False
    for outlives in (kind.name == "chain", kind.name != "chain"):
        try:
            answer = first_mismatch(trace, _world(kind, trace, outlives), LIMIT, BUDGETS)
        except StateLimitExceeded:
            undecided = True
            continue
        if answer is None:
            return None
        index = max(index, answer)
    return kind.name if undecided else index


def _world(kind: Kind, trace: list[Observation], outlives: bool) -> World:
    """Build the model's bounds. With `outlives`, the inbox row remains until the job's callbacks are sent."""
    # An unreadable message never reaches the inbox: its source dead-letters it on arrival.
    stored = kind.via != "send" and kind.name != "received garbage"
    return World(
        kind.name,
        frozenset(OUTCOMES.get(kind.name, {"ok", "transient"} if kind.good else {"permanent"})),
        copies={"duplicate": 2, "enqueue and send": 1}.get(kind.name, 0 if stored else 1),
        producers=int(stored),
        tries=5,
        max_deliveries=5,
        replays=sum(one.letter == "replayed" for one in trace),
        variant=Variant(row_outlives_work=outlives),
    )


def _find_external_mismatch(trace: list[Observation], kind: Kind) -> int | str | None:
    """Check against the external effects model, which tracks no attempts and only open dead letters."""
    observed: list[Observation] = []
    for one in trace:
        plain = Observation(
            one.fence, None if one.tries is None else 0, "pending" if one.letter == "pending" else "", one.effects
        )
        if not observed or observed[-1] != plain:
            observed.append(plain)
    index, undecided = 0, False
    for kills, deaths, losses, stops in EXTERNAL_BUDGETS:
        world = outside.World(
            kind.name,
            copies=int(kind.via == "send"),
            kills=kills,
            deaths=deaths,
            losses=losses,
            stops=stops,
            replays=sum(one.letter == "replayed" for one in trace),
            fails=True,
            sends=len(observed) + 2,
        )
        start, rest = world.start(), observed
        if kind.via == "enqueue":
            if not observed or observed[0] != Observation("", 0):
                return 0
            start, rest = start._replace(row=1, numbers=1), observed[1:]
        try:
            answer = explained(rest, start, _after(world), _observe, LIMIT)
        except StateLimitExceeded:
            undecided = True
            continue
        if answer is None:
            return None
        index = max(index, answer + len(observed) - len(rest))
    return kind.name if undecided else index


def _after(world: outside.World) -> Callable[[outside.State], Iterable[outside.State]]:
    return lambda s: (then for _, then in outside.steps(s, world))


def _observe(s: outside.State) -> Observation:
    return Observation(s.fence, None if s.row < 0 else 0, "pending" if s.letter else "", s.records)
