"""Select the tasks that `track=` applies to."""

from typing import Any

from celery.worker.strategy import default as default_strategy
from kombu.utils.imports import symbol_by_name

from harness.core.task_names import matches
from harness.runtime import Runtime, is_job

#: The harness runs these tasks itself and reports their failures in other ways.
_INTERNAL = ("harness.*", "celery.chord_unlock")


def tracked_tasks(harness: Runtime) -> list[Any]:
    """Return the app's tracked tasks, sorted by name. A job is never tracked."""
    return [
        task
        for name, task in sorted(harness.app.tasks.items())
        if matches(name, harness.settings.track) and not matches(name, _INTERNAL) and not is_job(task)
    ]


def has_custom_strategy(task: Any) -> bool:
    """Return whether the task handles its own messages, as celery-batches does. Such a task may bypass tracking."""
    return symbol_by_name(task.Strategy) is not default_strategy


def is_track_only(harness: Runtime) -> bool:
    """Return whether the app tracks tasks and defines no jobs, so that the requirements of jobs do not apply."""
    return bool(harness.settings.track) and not any(
        is_job(task) and not matches(name, _INTERNAL) for name, task in harness.app.tasks.items()
    )
