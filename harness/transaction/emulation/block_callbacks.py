"""Keep, for a Django `on_commit` callback, the state of the libraries that a plain task's commit would have shown it.

django-tenants keeps its schema on the connection. django-lifecycle forgets a model's changes in a callback of its own.
"""

from collections.abc import Iterable
from contextvars import Context, copy_context
from types import MethodType
from typing import Any

from harness.transaction.guesses import Recorded, Snapshot


class DeferredCallback:
    """A callback of the application, which waits for the job's commit. `wrapper` is Django's connection object."""

    def __init__(self, snapshot: Snapshot, wrapper: Any) -> None:
        self.snapshot = snapshot
        self._wrapper = wrapper
        #: The arguments of `set_tenant` that select the tenant of the callback's block.
        self._tenant: tuple[Any, bool] | None = None
        #: The resets that have run, but that a plain task would run after this callback.
        self.later_resets: list[LifecycleReset] = []

    def record(self, context: Context, recorded: Recorded) -> None:
        """Record the state now, when a plain task would run the callback."""
        self._tenant = self._read_tenant()
        self.snapshot.take(context, recorded)

    def __call__(self) -> object:
        for reset in reversed(self.later_resets):
            reset.undo()
        latest = self._read_tenant()
        if self._tenant is None or latest is None or _is_same_tenant(self._tenant, latest):
            return self.snapshot()
        self._wrapper.set_tenant(*self._tenant)
        try:
            return self.snapshot()
        finally:
            self._wrapper.set_tenant(*latest)

    def _read_tenant(self) -> tuple[Any, bool] | None:
        wrapper = self._wrapper
        return (wrapper.tenant, wrapper.include_public_schema) if hasattr(wrapper, "set_tenant") else None


class LifecycleReset:
    """django-lifecycle's callback. It runs when its block ends, or the model's next `save()` would repeat its hooks.

    This object takes its place among the job's callbacks, where it ends an `undo`.
    """

    def __init__(self, reset: Any) -> None:
        self._reset = reset
        self._model = reset.__self__
        self._before: object = None
        #: The model's record of changes when `undo` was called.
        self._latest: object = None

    @staticmethod
    def recognizes(callback: object) -> bool:
        """Return whether `callback` is that of django-lifecycle."""
        if type(callback) is not MethodType or getattr(callback, "__name__", "") != "_reset_initial_state":
            return False
        return any(base.__module__.startswith("django_lifecycle.") for base in type(callback.__self__).__mro__)

    def run(self) -> None:
        """Forget the model's changes."""
        self._before = self._model._initial_state
        self._reset()

    def undo(self) -> None:
        """Show the changes again, to the callbacks that precede this one in its block."""
        self._latest, self._model._initial_state = self._model._initial_state, self._before

    def __call__(self) -> None:
        if self._latest is not None and self._model._initial_state is self._before:
            self._model._initial_state = self._latest


BlockCallback = DeferredCallback | LifecycleReset


def commit_callbacks(callbacks: Iterable[BlockCallback], recorded: Recorded) -> None:
    """Do for the callbacks of a block, in their order, what cannot wait for the job's commit."""
    context = copy_context()
    first = None
    for callback in callbacks:
        if isinstance(callback, DeferredCallback):
            callback.record(context, recorded)
            first = first or callback
        else:
            callback.run()
            if first is not None:
                first.later_resets.append(callback)


def _is_same_tenant(first: tuple[Any, bool], second: tuple[Any, bool]) -> bool:
    return first[0] is second[0] and first[1] == second[1]
