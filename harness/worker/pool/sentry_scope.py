"""Carry a handler's Sentry tags and breadcrumbs to its job's events, which a shared transaction reports later."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class SavedScope:
    """The Sentry scope of one handler call. Does nothing without sentry-sdk 2 or later."""

    def __init__(self) -> None:
        self._isolate: Any = getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None)
        self._scope: Any = None

    @contextmanager
    def record(self) -> Iterator[None]:
        """Run the block in a scope of its own, and keep that scope."""
        if self._isolate is None:
            yield
            return
        with self._isolate() as self._scope:
            self._scope.clear_breadcrumbs()
            yield

    @contextmanager
    def restore(self) -> Iterator[None]:
        """Apply the recorded scope to the events that the block sends."""
        if self._scope is None:
            yield
            return
        with self._isolate() as scope:
            scope.update_from_scope(self._scope)
            scope.clear_breadcrumbs()  # as Sentry's Celery integration does, so a processor has to add them
            scope.add_event_processor(self._add_breadcrumbs)
            yield

    def _add_breadcrumbs(self, event: Any, hint: Any) -> Any:
        if isinstance(crumbs := event.get("breadcrumbs"), dict):
            crumbs["values"] = [*self._scope._breadcrumbs, *crumbs.get("values", ())]
        return event
