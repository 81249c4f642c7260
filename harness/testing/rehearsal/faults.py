"""Derive the faults of a rehearsal from the steps of an undisturbed run."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, groupby

from harness.testing.rehearsal.sent import SentJob
from harness.testing.rehearsal.steps import (
    FaultKind,
    HandlerStep,
    PlannedFault,
    SourceLine,
    StepPlace,
    StepPosition,
    TaskForm,
)

#: The order in which the passes at a place are tried if not all of them can be. The others are left out.
#: `_SENT` is for the faults of a sent job that the job under test always gets.
_ALWAYS, _SENT, _FIRST, _LAST, _SECOND, _OTHER = range(6)
_KILLS = (
    FaultKind.kill_in_handler,
    FaultKind.kill_before_commit,
    FaultKind.kill_after_commit,
    FaultKind.kill_after_handler,
)


@dataclass(frozen=True, slots=True)
class _Candidate:
    fault: PlannedFault
    rank: int
    #: The statement or commit, without the number of its pass.
    subject: str = ""


class Faults:
    """All faults that could be injected at `steps`, in the order in which to try them."""

    def __init__(self, steps: Sequence[HandlerStep], form: TaskForm, *, overlap: bool) -> None:
        self._steps = steps
        self._form = form
        self._names = _name_places({step.position.place for step in steps})
        self._statements = _group(step for step in steps if not step.position.place.is_commit)
        self._commits = _group(step for step in steps if step.commits)
        overlaps = self._list_overlaps() if overlap else ()
        self._candidates = [*self._list_duplicates(), *overlaps, *self._list_errors(), *self._list_kills()]
        self._sent: dict[str, SentJob] = {}

    def add_sent(self, job: SentJob) -> None:
        """Add the faults of a sent job, except those that another path of its task has brought."""
        known = {replace(each.fault, name="") for each in self._candidates}
        for each in Faults(job.steps, job.form, overlap=False)._candidates:
            passed = job.passed.get(each.fault.position, frozenset())
            fault = replace(each.fault, name=f"{job.label}: {each.fault.name}", sent_task=job.task, passed=passed)
            if replace(fault, name="") not in known:
                self._sent[fault.name] = job
                self._candidates.append(_Candidate(fault, max(each.rank, _SENT), f"{each.subject} in {job.label}"))
        # Kills come last, because what one leaves behind, such as a lock, may outlast its run.
        self._candidates.sort(key=lambda each: each.fault.kind in _KILLS)

    def get_sent(self, fault: PlannedFault) -> SentJob | None:
        """Return the sent job from whose steps a fault was derived."""
        return self._sent.get(fault.name)

    @property
    def has_statements(self) -> bool:
        return bool(self._statements)

    def find(self, name: str) -> PlannedFault | None:
        """Return the fault that has this name in a report."""
        return next((each.fault for each in self._candidates if each.fault.name == name), None)

    def choose(self, most: int) -> tuple[list[PlannedFault], list[str]]:
        """Return up to `most` faults, and sentences that say which were left out."""
        chosen: set[int] = set()
        ranked = sorted(range(len(self._candidates)), key=lambda index: self._candidates[index].rank)
        for rank, group in groupby(ranked, lambda index: self._candidates[index].rank):
            if rank != _OTHER:
                chosen.update(_spread([*group], most - len(chosen)))
        others = [each for index, each in enumerate(self._candidates) if index not in chosen]
        repeats = Counter(each.subject for each in others if each.rank == _OTHER)
        left_out = [
            f"{count:,} {'fault' if count == 1 else 'faults'} between the second and the last pass of {subject}"
            for subject, count in repeats.items()
        ]
        if excess := [each.fault.name for each in others if each.rank != _OTHER]:
            left_out.append(f"{len(excess):,} more, such as {excess[0]!r}, because max_faults is {most}")
        return [self._candidates[index].fault for index in sorted(chosen)], left_out

    def _list_duplicates(self) -> Iterator[_Candidate]:
        yield _Candidate(PlannedFault(FaultKind.duplicate_after, "a duplicate after the first run"), _ALWAYS)
        commits = [step.position for step in self._steps if step.commits]
        name = "a duplicate during the first run"
        yield _Candidate(PlannedFault(FaultKind.duplicate_during, name, commits[0] if commits else None), _ALWAYS)
        if self._form is TaskForm.tracked:  # nothing keeps its runs apart, so the moment of the duplicate matters
            for position, _, commit, rank in self._list_passes(self._commits, "commit"):
                if rank == _FIRST and position != commits[0]:
                    yield _Candidate(PlannedFault(FaultKind.duplicate_during, f"{name}, at {commit}", position), rank)

    def _list_overlaps(self) -> Iterator[_Candidate]:
        writes = _group(step for step in self._steps if step.writes)
        commits = _group(step for step in self._steps if step.position.place.is_commit)
        passes = chain(self._list_passes(writes, "write"), self._list_passes(commits, "commit"))
        for position, subject, name, rank in passes:
            yield _Candidate(PlannedFault(FaultKind.overlap, f"a second job before {name}", position), rank, subject)
        if not writes and not commits:
            yield _Candidate(PlannedFault(FaultKind.overlap, "a second job after the handler"), _FIRST)

    def _list_errors(self) -> Iterator[_Candidate]:
        own = _group(step for step in self._steps if step.position.place.is_commit and step.can_fail)
        passes = [*self._list_passes(self._statements, "statement"), *self._list_passes(own, "commit")]
        for position, subject, name, rank in passes:
            yield _Candidate(PlannedFault(FaultKind.error, f"an error in {name}", position), rank, subject)
        if last := _find_last_write(self._steps):
            name = f"a lasting error in {self._describe(last.place, 'statement')}"
            yield _Candidate(PlannedFault(FaultKind.lasting_error, name, last), _ALWAYS)
        for position, _, name, rank in passes:
            if rank == _FIRST:
                yield _Candidate(PlannedFault(FaultKind.lost_connection, f"disconnected at {name}", position), rank)

    def _list_kills(self) -> Iterator[_Candidate]:
        # The job's commit follows the handler, which has released its own locks by then.
        if self._form is TaskForm.one_transaction:
            for position, _, name, rank in self._list_passes(self._statements, "statement"):
                if rank == _FIRST and position.place.lines:
                    yield _Candidate(PlannedFault(FaultKind.kill_in_handler, f"killed at {name}", position), rank)
        for position, subject, name, rank in self._list_passes(self._commits, "commit"):
            yield _Candidate(
                PlannedFault(FaultKind.kill_before_commit, f"killed before {name}", position), rank, subject
            )
            yield _Candidate(PlannedFault(FaultKind.kill_after_commit, f"killed after {name}", position), rank, subject)
        yield _Candidate(PlannedFault(FaultKind.kill_after_handler, "killed after the handler"), _ALWAYS)

    def _list_passes(
        self, places: dict[StepPlace, list[StepPosition]], noun: str
    ) -> Iterator[tuple[StepPosition, str, str, int]]:
        """Yield each pass with its subject, its name and its rank."""
        taken: Counter[str] = Counter()
        for place, passes in places.items():
            subject = self._describe(place, noun)
            taken[subject] += 1
            subject += f" #{taken[subject]}" if taken[subject] > 1 else ""
            ranks = {2: _SECOND, len(passes): _LAST, 1: _FIRST}
            for number, position in enumerate(passes, 1):
                name = f"{subject}, pass {number}" if passes[1:] else subject
                yield position, subject, name, ranks.get(number, _OTHER)

    def _describe(self, place: StepPlace, noun: str) -> str:
        if place.lines:
            return f"the {noun} at {self._names[place.lines]}"
        if self._form is not TaskForm.one_transaction:
            return f"a library's {noun}"
        return "the job's commit" if place.is_commit else "the job's final flush"


def _find_last_write(steps: Sequence[HandlerStep]) -> StepPosition | None:
    """Return the application's last write, or else the harness's, or else the last statement of any kind."""
    statements = [step for step in steps if not step.position.place.is_commit]
    writes = [step for step in statements if step.writes]
    candidates = [step for step in writes if step.is_application_write] or writes or statements
    return candidates[-1].position if candidates else None


def _group(steps: Iterable[HandlerStep]) -> dict[StepPlace, list[StepPosition]]:
    passes = defaultdict(list)
    for step in steps:
        passes[step.position.place].append(step.position)
    return dict(passes)


def _spread(items: list[int], most: int) -> list[int]:
    """Return up to `most` items, evenly spaced."""
    return items if len(items) <= most else [items[number * len(items) // most] for number in range(most)]


def _name_places(places: set[StepPlace]) -> dict[tuple[SourceLine, ...], str]:
    """Name each stack by its innermost line. If several share that, add the first caller that tells them apart."""
    by_line = defaultdict(set)
    for place in places:
        if place.lines:
            by_line[place.lines[0]].add(place.lines)
    names = {}
    for line, stacks in by_line.items():
        shared = next((depth for depth, lines in enumerate(zip(*stacks, strict=False)) if len(set(lines)) > 1), None)
        for stack in stacks:
            caller = "" if shared is None else f" from {stack[shared]}"
            names[stack] = f"{line}{caller}"
    return names
