"""Describe the changes that the report offers for a task, and what each of them promises."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from harness.ops.adoption.definition import TaskDefinition

ChoiceName = Literal["one_transaction", "own_commits", "safe_to_repeat", "not_safe_to_repeat"]

_DUPLICATE = "A second message with the same task ID is skipped."
_RERUN = "After a kill, it runs again from the start. If an earlier commit makes it return early, the rest is lost."
_NOT_RETRIED = (
    "After a cut database connection, it leaves a dead letter, unless its own code retries or catches the error."
)
_REPEATS = (
    "This change does not deduplicate its writes: a rerun or a replay repeats each commit that is not behind once()."
)
#: What follows a kill and a cut connection, and what becomes of the writes.
_OUTCOMES: dict[ChoiceName, tuple[str, str, str]] = {
    "one_transaction": (
        "After a kill, it is rolled back and runs again.",
        "After a cut database connection, it is rolled back and runs again.",
        "Its writes happen exactly once. Nothing is visible until the end, and a failure undoes every commit.",
    ),
    "own_commits": (_RERUN, _NOT_RETRIED, _REPEATS),
    "safe_to_repeat": (
        _RERUN,
        "After a cut database connection or another error, it is retried, unless its own code catches the error.",
        _REPEATS,
    ),
    "not_safe_to_repeat": (
        "After a kill, it does not run again. It leaves a dead letter for you to check and replay.",
        _NOT_RETRIED,
        _REPEATS,
    ),
}


@dataclass(frozen=True, slots=True)
class Choice:
    """One way to make a task a job.

    Attributes:
        options: The options that `change` adds, as source code.
        change: The lines of a diff.
        outcomes: A sentence each for a `duplicate`, a `kill`, a `cut_connection` and the task's `writes`.
    """

    name: ChoiceName
    options: dict[str, str]
    change: list[str]
    outcomes: dict[str, str]


def list_choices(definition: TaskDefinition, options: Mapping[str, str]) -> list[Choice]:
    """Return the change with these cautious `options`, after one that recovers if only the author can allow that."""
    if "atomic" not in options:
        return [_build("one_transaction", definition, options)]
    if "effects" not in options:
        return [_build("own_commits", definition, options)]
    cautious = _build("not_safe_to_repeat", definition, options)
    if definition.is_at_most_once():  # the author has already answered
        return [cautious]
    return [_build("safe_to_repeat", definition, _without(options, "effects", "retry")), cautious]


def build_atomic_choice(definition: TaskDefinition, options: Mapping[str, str], edits: Sequence[str]) -> Choice:
    """Return the change to one transaction for a task whose level is not `job`. `edits` are those of its functions."""
    return _build("one_transaction", definition, options, edits)


def _build(
    name: ChoiceName, definition: TaskDefinition, options: Mapping[str, str], edits: Sequence[str] = ()
) -> Choice:
    kill, cut_connection, writes = _OUTCOMES[name]
    outcomes = {"duplicate": _DUPLICATE, "kill": kill, "cut_connection": cut_connection, "writes": writes}
    return Choice(name, dict(options), [*definition.build_change(options), *edits], outcomes)


def _without(options: Mapping[str, str], *names: str) -> dict[str, str]:
    return {name: value for name, value in options.items() if name not in names}
