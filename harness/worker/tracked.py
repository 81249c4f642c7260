"""The interface through which the worker reaches tracking."""


class Tracked:
    """The request of a tracked task. `harness.features.tracking` implements it."""

    is_tracked = True

    @property
    def has_row(self) -> bool:
        """Whether `tracked_runs` lists this run until it finishes."""
        raise NotImplementedError

    def before_early_ack(self) -> None:
        """Store the run before `harness://` deletes its message, which it does before the pool accepts the task."""
        raise NotImplementedError

    def on_dropped(self) -> None:
        """Forget a run that will not start, because the worker no longer has its message."""
        raise NotImplementedError
