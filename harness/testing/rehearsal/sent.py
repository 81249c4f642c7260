"""Find the jobs that both undisturbed runs have sent: one for each path that a task's handler has taken."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from harness.testing.rehearsal.backlog import History
from harness.testing.rehearsal.journal import Called, CallEnded, Reached, RunEnded
from harness.testing.rehearsal.steps import HandlerStep, StepPlace, StepPosition, TaskForm
from harness.worker.reporting.runs import RunOutcome


@dataclass(frozen=True, slots=True)
class SentJob:
    """A sent job that stands for all those of its task that have passed the same places.

    Attributes:
        label: Its name in the report: the task, and a number for each path but the longest.
        steps: Those of its steps that both runs have taken.
        passed: The places that precede the harness's own steps, and under None the end of the handler.
    """

    task: str
    label: str
    form: TaskForm
    history: History
    steps: list[HandlerStep]
    passed: Mapping[StepPosition | None, frozenset[StepPlace]]


def find_sent_jobs(
    first: Iterable[History], second: Iterable[History], forms: Mapping[str, TaskForm]
) -> Iterator[SentJob]:
    """Yield the jobs and tracked tasks of the second run whose task has also succeeded in the first."""
    earlier = _group_successes(first)
    for task, histories in sorted(_group_successes(second).items()):
        if task not in earlier or forms[task] is TaskForm.untracked:
            continue
        recurring = {step.position for history in earlier[task] for step in history.steps}
        paths: dict[frozenset[StepPlace], History] = {}
        for history in histories:
            paths.setdefault(frozenset(step.position.place for step in _filter(history, recurring)), history)
        for number, path in enumerate(sorted(paths, key=lambda path: (-len(path), sorted(path))), 1):
            history = paths[path]
            label = task if number == 1 else f"{task} #{number}"
            yield SentJob(task, label, forms[task], history, _filter(history, recurring), _list_passed(history, path))


def _group_successes(histories: Iterable[History]) -> dict[str, list[History]]:
    groups = defaultdict(list)
    for history in histories:
        if history.count(Called) and any(run.outcome is RunOutcome.completed for run in history.select(RunEnded)):
            groups[history.select(Called)[0].task].append(history)
    return dict(groups)


def _filter(history: History, recurring: set[StepPosition]) -> list[HandlerStep]:
    return [step for step in history.steps if step.position in recurring]


def _list_passed(history: History, path: frozenset[StepPlace]) -> dict[StepPosition | None, frozenset[StepPlace]]:
    """Return the places before each step that has no line of the application. A line identifies the others."""
    passed: dict[StepPosition | None, frozenset[StepPlace]] = {}
    seen: set[StepPlace] = set()
    for event in history.events:
        if isinstance(event, Called):
            seen.clear()
        elif isinstance(event, CallEnded):
            passed[None] = path & seen
        elif isinstance(event, Reached):
            position = event.step.position
            if not position.place.lines:
                passed.setdefault(position, path & seen)
            seen.add(position.place)
    return passed
