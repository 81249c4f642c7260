"""The one wrapper of `Celery.send_task`, through which every send of a task passes."""

from functools import wraps
from typing import Any

from celery import Celery

from harness.canvas.patches import is_installed
from harness.core.ids import ordered_id
from harness.core.job_ids import normalize_task_id, reject_enqueue_options
from harness.core.run_once import run_once
from harness.jobs.send.awaited_results import watch_results
from harness.jobs.send.outside_sends import check_outside_send
from harness.jobs.send.send_checks import reject_own_id
from harness.jobs.send.senders.in_sqlalchemy import watch_transactions
from harness.jobs.send.senders.messages import list_later_ids, name_senders
from harness.transaction.transaction import CURRENT

#: The number of positional arguments of `send_task` between the name and `task_id`.
_ARGUMENTS_BEFORE_ID = 4


@run_once
def wrap_send_task() -> None:
    """Check what a running job sends through any app. Give a job that is sent its ID as text, or a time-ordered one.

    Outside a job, a job's message also gets the names of the caller's open transactions.
    """
    original: Any = Celery.send_task

    @wraps(original)
    def send_task(app: Celery, /, name: str, *args: Any, **options: Any) -> Any:
        task = app._tasks.get(name)  # `app.tasks` would finalize the app
        reject_own_id(task, options.get("task_id"))
        check_outside_send(app, name, options)
        if getattr(task, "is_job", False) and is_installed(app):
            reject_enqueue_options(name, options)
            if len(args) <= _ARGUMENTS_BEFORE_ID:
                normalize_task_id(options)
                options["task_id"] = options.get("task_id") or ordered_id()
        if CURRENT.get() is not None or not is_installed(app):
            return original(app, name, *args, **options)
        positional = [*args]
        sends = name_senders(app, name, positional, options)
        result = original(app, name, *positional, **options)
        for sender, send in sends:
            sender.note_results(send, [result.id, *list_later_ids(options)])
        return result

    Celery.send_task = send_task


def watch_senders() -> None:
    """Install what lets a job wait for its sender. It has to precede the writes of the first request. Idempotent."""
    wrap_send_task()
    watch_transactions()
    watch_results()
