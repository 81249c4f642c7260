"""Hook into Celery once an app has a `Harness` or a job. Importing the package leaves Celery unchanged."""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from celery import Celery, Task, signals

from harness.canvas import correlation, patches
from harness.canvas.builtins import BUILTIN_JOBS
from harness.failures.frames import note_job_file
from harness.runtime import Runtime, has_harness, is_job
lazy from harness.jobs import beat
lazy from harness.jobs.send.send_task import watch_senders

#: The app's attribute that lists what its first job installs.
_WAITING = "harness_on_first_job"
#: The app's attribute that spares each further job the cost of connecting the signals.
_ACTIVE = "harness_is_active"


def activate(app: Celery) -> None:
    """Enable the canvas patches for `app` and connect the signals that jobs need. Idempotent."""
    if vars(app).get(_ACTIVE):
        return
    patches.install(app)
    signals.before_task_publish.connect(correlation.add_header)
    signals.celeryd_init.connect(_create_harness)
    signals.beat_init.connect(_install_beat_ids)
    vars(app)[_ACTIVE] = True


def has_jobs(app: Celery) -> bool:
    """Return whether the application has defined a job. The built-in ones do not count. This finalizes the app."""
    return any(_is_own_job(task) for task in app.tasks.values())


def on_first_job(app: Celery, install: Callable[[], object]) -> None:
    """Call `install` now if the app has a job, and otherwise when it defines one. This finalizes the app."""
    if has_jobs(app):
        install()
    else:
        vars(app).setdefault(_WAITING, []).append(install)


def note_job(app: Celery, task: type[Task]) -> None:
    """Install what has waited for the app's first job, if `task` is one."""
    if _is_own_job(task):
        note_job_file(getattr(sys.modules.get(task.__module__), "__file__", None))
        note_job_file(getattr(getattr(inspect.unwrap(task.run), "__code__", None), "co_filename", None))
        watch_senders()
        for install in app.__dict__.pop(_WAITING, ()):  # `app` may be a proxy
            install()


def _is_own_job(task: object) -> bool:
    return is_job(task) and task.name not in BUILTIN_JOBS


def _create_harness(instance: Any = None, **_: Any) -> None:
    """Create the `Harness` of a worker whose app uses `JobTask` without declaring one."""
    if has_jobs(instance.app):
        Runtime.of(instance.app)


def _install_beat_ids(sender: Any = None, **_: Any) -> None:
    if has_jobs(sender.app) or has_harness(sender.app):
        beat.install_ids(sender.app, sender.scheduler)
