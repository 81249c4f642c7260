"""Compare the demo's results with its plan."""

from collections import Counter
from collections.abc import Hashable, Iterator

from examples.demo_kit.plan import Plan
from examples.demo_kit.state import State


def differences(plan: Plan, state: State, outcomes: Counter[str]) -> list[str]:
    """List the differences between the plan and the database or the worker's log."""
    return [
        *_counters("ledger", plan.ledger, state.ledger()),
        *_counters("activities of", plan.totals, state.totals()),
        *_dead_letters(plan, state),
        *_fences(plan, state),
        *_equal("jobs left in the inbox", 0, state.waiting()),
        *_equal(
            "deliveries that found their job done, dead or waiting",
            len(plan.duplicates) + len(plan.late_duplicates),
            outcomes["duplicate"] + outcomes["stale"],
        ),
        *_equal("replays in the audit log", len(plan.replayed), state.audited()["replayed"]),
    ]


def _dead_letters(plan: Plan, state: State) -> Iterator[str]:
    dead_letters = state.dead_letters()
    yield from _counters(
        "open dead letter of",
        Counter(plan.dead_letters.items()),
        Counter((dead.job_id, dead.reason) for dead in dead_letters if dead.open),
    )
    yield from _counters(
        "resolved dead letter of",
        Counter(plan.replayed),
        Counter(dead.job_id for dead in dead_letters if not dead.open),
    )
    for dead in dead_letters:
        attempts = 5 if dead.reason == "exhausted" else 1
        yield from _equal(f"attempts of dead letter {dead.id}", attempts, dead.attempts)
        yield from _equal(f"failures kept in dead letter {dead.id}", attempts, dead.failures)
    bodies = {message.job_id: message.body for message in plan.first if message.body is not None}
    for dead in dead_letters:
        if dead.job_id in bodies and dead.body != bodies[dead.job_id]:
            yield f"dead letter {dead.id} does not hold the bytes that were sent"


def _fences(plan: Plan, state: State) -> Iterator[str]:
    expected = {line[0]: "done" for line in plan.ledger} | dict.fromkeys(plan.dead_letters, "dead")
    yield from _counters("fence of", Counter(expected.items()), Counter(state.fences().items()))


def _counters[T: Hashable](what: str, expected: Counter[T], found: Counter[T]) -> Iterator[str]:
    for key in sorted(expected.keys() | found.keys(), key=repr):
        yield from _equal(f"{what} {key}", expected[key], found[key])


def _equal(what: str, expected: int, found: int) -> Iterator[str]:
    if expected != found:
        yield f"{what}: {found}, expected {expected}"
