"""Detect an advisory lock on another connection that ends before the job's writes are committed."""

from collections.abc import Callable

EARLY_UNLOCK = (
    "released an advisory lock on {} before its writes were committed, so the next holder cannot see them. Use lock=, "
    "take the lock on the job's connection, or pass atomic=False."
)


class ForeignLocks:
    """Advisory locks on other connections, which end with a transaction or a connection that is not the job's."""

    def __init__(self) -> None:
        #: For the line that took each lock, a function that returns whether it is still held.
        self._held: dict[str, Callable[[], bool]] = {}
        #: The locks under which the handler has written since the last commit.
        self._guarding: dict[str, Callable[[], bool]] = {}

    def add(self, where: str, is_held: Callable[[], bool]) -> None:
        self._held[where] = is_held

    def note_write(self) -> None:
        if self._held:
            self._held = {where: is_held for where, is_held in self._held.items() if is_held()}
            self._guarding |= self._held

    def find_released(self) -> str | None:
        """Return the line that took a lock which has ended before the commit of the writes that it guarded."""
        guarding, self._guarding = self._guarding, {}
        return next((where for where, is_held in guarding.items() if not is_held()), None) if guarding else None
