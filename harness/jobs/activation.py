"""Hook into Celery once an app has a `Harness` or a job. Importing the package leaves Celery unchanged."""

from typing import Any

from celery import Celery, signals

from harness.canvas import correlation, patches
from harness.runtime import Runtime, has_harness


def activate(app: Celery) -> None:
    """Enable the canvas patches for `app` and connect the signals that jobs need. Idempotent."""
    patches.install(app)
    signals.before_task_publish.connect(correlation.add_header)
    signals.celeryd_init.connect(_create_harness)
    signals.beat_init.connect(_install_beat_ids)


def _create_harness(instance: Any = None, **_: Any) -> None:
    """Create the `Harness` of a worker whose app uses `JobTask` without declaring one."""
    if _has_jobs(instance.app):
        Runtime.of(instance.app)


def _install_beat_ids(sender: Any = None, **_: Any) -> None:
    from harness.jobs import beat

    if _has_jobs(sender.app) or has_harness(sender.app):
        beat.install_ids(sender.app, sender.scheduler)


def _has_jobs(app: Celery) -> bool:
    return any(getattr(task, "is_job", False) for task in app.tasks.values())
