"""Find application code that must run around each handler, and so rules out a shared transaction.

Celery's tracer runs for each job only after the shared commit. That is too late for a receiver that sets up or clears
state which the handler uses, such as the current tenant, and for Sentry to record the handler's spans.
"""

import sys
from collections.abc import Sequence
from typing import Any

from celery import signals

from harness.observe.reports import get_sentry_client

#: Celery's and the harness's own receivers do not affect what a handler writes.
ALWAYS_PASSIVE = ("celery", "harness")


def find_active_receiver(task: Any, passive: Sequence[str]) -> str | None:
    """Return the dotted name of a receiver or hook of `task` that is not within one of the `passive` names."""
    prefixes = tuple(f"{name}." for name in (*ALWAYS_PASSIVE, *passive))
    receivers = [*signals.task_prerun._live_receivers(task), *signals.task_postrun._live_receivers(task)]
    hooks = [task.before_start, task.after_return, task.app.loader.on_task_init, task.app.loader.on_process_cleanup]
    for function in (*receivers, *hooks):
        named = function if hasattr(function, "__qualname__") else type(function)
        name = f"{named.__module__}.{named.__qualname__}"
        if not f"{name}.".startswith(prefixes):
            return name
    return "sentry_sdk" if "sentry_sdk" not in passive and _would_sentry_lose_data() else None


def _would_sentry_lose_data() -> bool:
    """Return whether Sentry records spans, or is version 1, whose scopes `SavedScope` cannot carry."""
    if (client := get_sentry_client()) is None:
        return False
    is_tracing = any(client.options.get(name) is not None for name in ("traces_sample_rate", "traces_sampler"))
    return is_tracing or not hasattr(sys.modules["sentry_sdk"], "isolation_scope")
