"""Find out who is told of a job's success, and so would get its result."""

from functools import cache

from celery import Task, signals
from celery.exceptions import Ignore

from harness.jobs.bases import overrides


class ResultUnknown(Ignore):
    """Ends a duplicate whose first result was not stored, because a hook would take None for it."""


def receives_result(job: Task) -> bool:
    """Return whether the job has a hook, or a receiver of its own, that is passed its result."""
    for (_, sender), _ in signals.task_success.receivers:
        if sender == id(job):
            return True
    return _has_result_hook(job)


def has_success_hook(job: Task) -> bool:
    """Return whether any hook or receiver, also one for all tasks, would be told of the job's success."""
    return _has_result_hook(job) or signals.task_success.has_listeners(job)


@cache
def _has_result_hook(job: Task) -> bool:
    return overrides(type(job), "on_success", Task) or overrides(type(job), "after_return", Task)
