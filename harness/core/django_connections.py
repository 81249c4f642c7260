"""Look after the Django connections that application code opens in the harness's own threads.

Django replaces a broken connection only at the end of a request, and Celery at the end of a task. A gate, a subscriber
or a source's reader runs in neither, so one lost connection would make it fail until its process restarts.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def close_django_connections() -> None:
    """Close this thread's connections, as Celery does after a task."""
    for connection in _list_idle():
        with suppress(Exception):  # a broken connection must not keep the others open
            connection.close()


def close_broken_django_connections() -> bool:
    """Close those of this thread's connections that have failed and no longer answer. Return whether there were any."""
    has_closed = False
    for connection in _list_idle():
        with suppress(Exception):  # each backend has its own errors, and the others are still to be checked
            if connection.errors_occurred and not connection.is_usable():
                connection.close()
                has_closed = True
            connection.errors_occurred = False
    return has_closed


def call_reconnecting_django[T](function: Callable[..., T], *args: Any) -> T:
    """Call a function that is safe to repeat, and once more if it fails and has lost a Django connection."""
    close_broken_django_connections()  # an earlier call may have caught the error
    try:
        return function(*args)
    except Exception:
        if not close_broken_django_connections():
            raise
    return function(*args)


def _list_idle() -> list[Any]:
    """Return this thread's open connections, without those in a transaction, which belong to the caller."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    opened = (each for each in connections.all(initialized_only=True) if each.connection is not None)
    return [each for each in opened if each.autocommit and not each.in_atomic_block]
