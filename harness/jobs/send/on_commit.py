"""Make Celery's `delay_on_commit()` and `apply_async_on_commit()` transactional. Requires Django.

Celery publishes from an `on_commit` callback, so a crash after the commit loses the message. `DjangoTask` is patched
because applications derive their own task classes from it, and the methods send no signal.
"""

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from celery import Task
from celery.contrib.django.task import DjangoTask
from django.db import DEFAULT_DB_ALIAS

#: Returns whether a message that an app sends now is written to the transaction of a Django database alias.
IsStored = Callable[[Any, str], bool]


@cache
def install(is_stored: IsStored) -> None:
    """Patch both methods. Idempotent."""
    for name in ("delay", "apply_async"):
        _patch(name, is_stored)


def _patch(name: str, is_stored: IsStored) -> None:
    original = getattr(DjangoTask, f"{name}_on_commit")

    @wraps(original)
    def method(task: Task, /, *args: Any, **kwargs: Any) -> None:
        # Celery waits for the default database. An eager task sends no message, and must still run after the commit.
        if is_stored(task.app, DEFAULT_DB_ALIAS) and not task.app.conf.task_always_eager:
            getattr(task, name)(*args, **kwargs)
        else:
            original(task, *args, **kwargs)

    setattr(DjangoTask, f"{name}_on_commit", method)
