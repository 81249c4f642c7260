"""Combine what was observed of a tracked task with its Celery options, and rank the tasks."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from harness.ops.adoption.profile import Profile
from harness.ops.adoption.rehearsal import build_rehearsal
from harness.ops.adoption.steps import Suggestion, calls_out, choose_step


@dataclass(frozen=True, slots=True)
class CeleryOptions:
    """The options under which Celery runs a task again. `autoretry_for` has the names of the classes."""

    acks_late: bool
    autoretry_for: list[str]
    max_retries: int | None


@dataclass(frozen=True, slots=True)
class TaskReport:
    """The facts about one tracked task, and its next step.

    Attributes:
        observed: None if no run has finished under observation.
        celery: None if only workers import the task.
        lost_runs: The number of its dead letters whose reason is `crashed`. A killed run leaves no observation.
        is_periodic: Whether a beat entry sends it.
        rehearsal: The lines of a test that puts the task through every fault.
    """

    task: str
    observed: Profile | None
    celery: CeleryOptions | None
    lost_runs: int
    is_periodic: bool
    step: Suggestion
    rehearsal: list[str]

    @property
    def repeats(self) -> list[str]:
        """The known reasons why the task's work can run twice."""
        options = self.celery or CeleryOptions(acks_late=False, autoretry_for=[], max_retries=None)
        reasons = {
            "acks_late": options.acks_late,
            "autoretry_for": options.autoretry_for,
            "observed retries": self.observed is not None and self.observed.retries,
            "overlapping beat runs": self.is_periodic,
            "replays of lost runs": self.lost_runs,
        }
        return [reason for reason, applies in reasons.items() if applies]


def build_report(
    name: str, task: Any, observed: Profile | None, *, lost_runs: int, is_periodic: bool, django_alias: str | None
) -> TaskReport:
    """Return the report on a task. `task` is None if this process has not imported it."""
    return TaskReport(
        task=name,
        observed=observed,
        celery=None if task is None else _read_options(task),
        lost_runs=lost_runs,
        is_periodic=is_periodic,
        step=choose_step(name, observed, is_periodic=is_periodic, django_alias=django_alias),
        rehearsal=build_rehearsal(name, task, observed or Profile(), is_periodic=is_periodic),
    )


def _read_options(task: Any) -> CeleryOptions:
    errors = getattr(task, "autoretry_for", None) or ()
    return CeleryOptions(bool(task.acks_late), [error.__name__ for error in errors], task.max_retries)


def rank(reports: Iterable[TaskReport]) -> list[TaskReport]:
    """Return the tasks that have written or called out: those that can repeat first, then by lost runs and runs."""
    ranked = [it for it in reports if it.observed is not None and (it.observed.commits or calls_out(it.observed))]
    return sorted(ranked, key=lambda it: (not it.repeats, -it.lost_runs, -(it.observed or Profile()).runs, it.task))
