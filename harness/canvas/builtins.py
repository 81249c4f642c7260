"""Wrap Celery's built-in canvas tasks. The wrappers' code is loaded when one of them runs."""

from functools import partial
from typing import Any

from harness.runtime import Runtime


def wrap_celery_tasks(harness: Runtime) -> None:
    """Make `chord_unlock` send a job reliably, and an eager map run each item as a job. Call on a finalized app."""
    for name, wrapper in (("celery.chord_unlock", _unlock), ("celery.map", _map), ("celery.starmap", _map)):
        task = harness.app.tasks.get(name)
        if task is not None and not isinstance(task.run, partial):
            task.run = partial(wrapper, harness, task, task.run)


def _unlock(harness: Runtime, /, *args: Any, **kwargs: Any) -> Any:
    from harness.canvas.chords import unlock

    return unlock(harness, *args, **kwargs)


def _map(harness: Runtime, /, *args: Any, **kwargs: Any) -> Any:
    from harness.canvas.map import apply_each

    return apply_each(*args, **kwargs)
