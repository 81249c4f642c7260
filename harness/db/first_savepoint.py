"""Send the savepoint for a handler's first statement in the fence's round trip.

A session needs a savepoint before it reads, but not before it writes. So the savepoint travels with the fence only if
the task's last run in this process began with one. A wrong guess changes no outcome: a savepoint that is not the next
thing needed stays in place, and nothing ever returns to it.
"""

NAME = "harness_first"
_tasks_that_begin_with_one: set[str] = set()


class FirstSavepoint:
    """The place right after the fence, in the transaction of a job of `task`."""

    #: Nothing has been sent since the fence.
    is_next = False
    #: The savepoint exists, and no connection of the application has taken it.
    is_spare = False

    def __init__(self, task: str) -> None:
        self._task = task

    def is_expected(self) -> bool:
        """Return whether the savepoint should be sent with the fence."""
        return self._task in _tasks_that_begin_with_one

    def note_fence(self, *, with_savepoint: bool) -> None:
        """Record that the fence's statement has run."""
        self.is_next = True
        self.is_spare = with_savepoint

    def take(self) -> bool:
        """Record that a savepoint is needed, and return whether this one serves."""
        if not self.is_next:
            return False
        _tasks_that_begin_with_one.add(self._task)
        serves = self.is_spare
        self.is_next = False
        self.is_spare = False
        return serves

    def skip(self) -> None:
        """Record that something else may follow the fence, which a return to this savepoint would undo."""
        if self.is_next:
            self.is_next = False
            _tasks_that_begin_with_one.discard(self._task)

    def clear(self) -> None:
        """Record that the transaction has ended."""
        self.is_next = False
        self.is_spare = False
