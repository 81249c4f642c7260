"""The records of a rehearsal, and their text."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from textwrap import fill
from typing import Any, overload

from harness.core.errors import UsageError
from harness.core.text import bounded, pluralize, safe_repr
from harness.testing.rehearsal.steps import FaultKind

_LONGEST_VALUE = 200
#: Longer values follow their fault without alignment.
_WIDEST_COLUMN = 40


class Verdict(StrEnum):
    """The result of one fault. Each equals its string."""

    right = "right"
    """The job left the expected value, or one in `accept`."""
    wrong = "wrong"
    """The job left another value, or `observe` raised an exception."""
    stuck = "stuck"
    """The job, or one that it has sent, did not end in time."""
    not_verified = "not_verified"
    """The job needs a person or more time, so its final result is unknown. This does not fail the test."""
    not_fired = "not_fired"
    """The job did not reach the fault, so the run shows nothing."""


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a job with one fault.

    Attributes:
        fault: The fault's name, which `only=` accepts. For a fault in a sent job, it begins with that job's task.
        kind: Its kind.
        verdict: Whether the job has survived it.
        value: What `observe` returned or raised at the end.
        value_before_replay: What it gave before the job's dead letter was replayed. Without a replay, this is `value`.
        was_replayed: Whether the job left a dead letter, and that was replayed.
        ending: How the job ended, in words.
        remedy: The likely remedy, if the verdict is `wrong`, `stuck` or `not_fired`, and the run's facts point to one.
        job_id: The ID of the job that got the fault, to search the worker's log for.
    """

    fault: str
    kind: FaultKind
    verdict: Verdict
    value: Any
    value_before_replay: Any
    was_replayed: bool
    ending: str
    remedy: str
    job_id: str


@dataclass(frozen=True)
class Rehearsal(Sequence[Trial]):
    """The result of `Worker.rehearse`: a sequence with one `Trial` for each fault. `str()` gives its summary.

    Attributes:
        task: The name of the job or tracked task.
        expected: The value that the undisturbed runs left.
        trials: The faults that were tried, in order.
        left_out: Describes the faults that were not tried, and the work that was not waited for.
    """

    task: str
    expected: Any
    trials: tuple[Trial, ...]
    left_out: tuple[str, ...] = ()

    @overload
    def __getitem__(self, index: int) -> Trial: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Trial]: ...
    def __getitem__(self, index: int | slice) -> Trial | Sequence[Trial]:
        return self.trials[index]

    def __len__(self) -> int:
        return len(self.trials)

    @property
    def lasting_error(self) -> Trial:
        """The first trial of a lasting error. Raises LookupError if that fault was not tried."""
        for trial in self.trials:
            if trial.kind is FaultKind.lasting_error:
                return trial
        raise LookupError(f"The rehearsal of {self.task} did not try a lasting error.")

    @property
    def failed(self) -> list[Trial]:
        """The trials whose verdict is `wrong` or `stuck`."""
        return self._select(Verdict.wrong, Verdict.stuck)

    @property
    def not_verified(self) -> list[Trial]:
        """The trials whose final result is unknown."""
        return self._select(Verdict.not_verified)

    def _select(self, *verdicts: Verdict) -> list[Trial]:
        return [trial for trial in self.trials if trial.verdict in verdicts]

    def __str__(self) -> str:
        not_fired = self._select(Verdict.not_fired)
        lines = [self._summarize(), *_tabulate(self.failed)]
        for trials, heading in ((not_fired, "did not fire"), (self.not_verified, "could not be verified")):
            if trials:
                lines += [f"{pluralize(len(trials), 'fault')} {heading}:", *_tabulate(trials)]
        if self.left_out:
            lines += ["Left out:", *(f"  {each}" for each in self.left_out)]
        if problems := self.failed + not_fired:
            lines += ["", *_list_remedies(problems)]
            lines.append(f"To rerun one fault alone, pass its name: rehearse(…, only={problems[0].fault!r})")
        return "\n".join(lines)

    def _summarize(self) -> str:
        total = pluralize(len(self), "fault")
        expected = format_value(self.expected)
        survived = len(self._select(Verdict.right))
        if self.not_verified and not self.failed:
            return (
                f"{self.task} was NOT VERIFIED under {len(self.not_verified)} of {total}, and survived {survived}. "
                f"Its result should be {expected}."
            )
        if not self.failed:
            return f"{self.task} survived {survived} of {total}. Its result should be {expected}."
        effect = "stalled or changed" if self._select(Verdict.stuck) else "changed"
        return f"{len(self.failed)} of {total} {effect} the result of {self.task}, which should be {expected}:"


class RehearsalFailed(AssertionError):
    """A fault changed the job's result, or left it stuck.

    Attributes:
        rehearsal: The records of all faults.
    """

    rehearsal: Rehearsal


class RehearsalError(UsageError):
    """A rehearsal could not try what it was asked to. The message says what to correct in the test."""


def format_value(value: object) -> str:
    """Return a value's `repr`, shortened to one line."""
    return format_text(safe_repr(value))


def format_text(text: str) -> str:
    """Shorten text from the application to one line without control characters."""
    return "".join(each if each.isprintable() else " " for each in bounded(text.strip(), _LONGEST_VALUE))


def _tabulate(trials: Sequence[Trial]) -> Iterable[str]:
    values = [format_value(trial.value) for trial in trials]
    fault_width = max((len(trial.fault) for trial in trials), default=0)
    value_width = min(max(map(len, values), default=0), _WIDEST_COLUMN)
    for trial, value in zip(trials, values, strict=True):
        yield f"  {trial.fault:<{fault_width}}    {value:<{value_width}}    {trial.ending}"


def _list_remedies(trials: Sequence[Trial]) -> Iterable[str]:
    faults = defaultdict(list)
    for trial in trials:
        if trial.remedy:
            faults[trial.remedy].append(trial.fault)
    for remedy, [first, *others] in faults.items():
        yield f"Likely remedy for {first!r}{f' and {len(others)} more' if others else ''}:"
        yield fill(remedy, 110, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)
