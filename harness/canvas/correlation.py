"""Propagate a job's correlation ID to everything it sends, directly or through a canvas."""

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from celery import current_task

from harness.brokers.messages import CORRELATION

#: The running handler's correlation ID. Empty for a batch with mixed IDs, and None outside a handler.
IN_HANDLER: ContextVar[str | None] = ContextVar("harness_correlation", default=None)
#: The correlation ID of the job whose callbacks are being sent.
_AFTER_COMMIT: ContextVar[str | None] = ContextVar("harness_correlation_behind", default=None)


def correlated(correlation_id: str | None) -> AbstractContextManager[object]:
    """Add `correlation_id` to every message published in a `with` block."""
    return _AFTER_COMMIT.set(correlation_id)


def add_header(headers: Any = None, **_: Any) -> None:
    """Handle `before_task_publish` by adding the current correlation ID, if there is one."""
    if isinstance(headers, dict) and CORRELATION not in headers:
        found = IN_HANDLER.get() or _AFTER_COMMIT.get() or _get_plain_task_correlation()
        if found is not None:
            headers[CORRELATION] = found


def _get_plain_task_correlation() -> str | None:
    """Return the ID from the current plain task's message, so that it survives a plain step between two jobs."""
    request = current_task.request if current_task else None
    headers = getattr(request, "headers", None)
    found = headers.get(CORRELATION) if isinstance(headers, dict) else None
    return found if isinstance(found, str) else None
