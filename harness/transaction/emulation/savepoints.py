"""The savepoints of the application connections that share a job's transaction.

Savepoints form a stack, so one connection cannot roll back once another has written on top of it. A connection that has
only read must not be in the way, but any statement may write. So it runs on trial, under a savepoint of its own. If it
is the only one to use the job's connection until it ends, what it did never matters. Otherwise PostgreSQL is asked.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol

from harness.db.drivers import Status, get_status
from harness.transaction.emulation.local_settings import Scope
from harness.transaction.misuse.probes import may_read_locks, read_locks
from harness.transaction.proxy import BorrowedConnection, SavepointConnection


class Owner(Protocol):
    """A connection of the application."""

    #: The savepoint that its `rollback()` returns to.
    savepoint_name: str

    def note_write(self) -> None: ...

    def note_row_locks(self) -> None: ...


@dataclass(eq=False)
class Savepoint:
    owner: Owner
    name: str
    #: The application's name for it, until that is released. Every SQLAlchemy connection uses the same ones.
    alias: str | None = None
    #: The owner's settings when the application set it.
    settings: Scope | None = None
    #: The connections and nested jobs that have written since this savepoint and before the next one.
    writers: set[object] = field(default_factory=set)

    @property
    def is_needed(self) -> bool:
        """Whether its owner may still return to it."""
        return self.alias is not None or self.name == self.owner.savepoint_name


@dataclass(slots=True)
class Trial:
    """The statements of one connection since `savepoint`, none of which looks like a write."""

    savepoint: Savepoint
    locks: bool = False
    calls_function: bool = False


class Savepoints:
    """The stack of savepoints on `root`, of which at most one is on trial."""

    def __init__(self, root: BorrowedConnection) -> None:
        self._root = root
        self.stack: list[Savepoint] = []
        self.trial: Trial | None = None
        #: RELEASE statements that travel with the next statement. The job's COMMIT makes them unnecessary.
        self._releases: list[str] = []
        #: The levels of the transaction below the stack.
        self._base = None if isinstance(root, SavepointConnection) else 1

    def run(self, *statements: str) -> list[Any]:
        """Send the postponed statements and then `statements`, and return the rows of the last one."""
        releases, self._releases = self._releases, []
        return self._root.run(*releases, *statements) if releases or statements else []

    def clear(self) -> None:
        """Record that the job's transaction has ended."""
        self.stack, self.trial, self._releases = [], None, []

    def find(self, owner: Owner, name: str) -> int | None:
        """Return the position of the owner's newest savepoint with this name or alias."""
        found = (n for n, each in enumerate(self.stack) if each.owner is owner and name in (each.name, each.alias))
        return max(found, default=None)

    def create(self, owner: Owner, name: str) -> Savepoint:
        """Set a savepoint."""
        if self._base is None:
            self._base = read_locks(self.run).levels if may_read_locks(self.run) else 0
        self.run(f"SAVEPOINT {name}")
        self.stack.append(Savepoint(owner, name))
        return self.stack[-1]

    def release_top(self) -> None:
        released = self.stack.pop()
        self._releases.append(f"RELEASE SAVEPOINT {released.name}")
        for savepoint in self.stack[-1:]:
            savepoint.writers |= released.writers

    def release(self, position: int) -> None:
        """Release a savepoint and its owner's later ones. They stay in place while another owner's is on top."""
        owner = self.stack[position].owner
        if self.trial and self.trial.savepoint in self.stack[position:]:
            self.decide_trial()
        for savepoint in self.stack[position:]:
            if savepoint.owner is owner:
                savepoint.alias = None
        self.release_unneeded()

    def release_unneeded(self) -> None:
        """Release the savepoints at the top that no owner can return to."""
        while self.stack and not (self.stack[-1].is_needed or (self.trial and self.trial.savepoint is self.stack[-1])):
            self.release_top()

    def roll_back(self, position: int) -> None:
        """Return to a savepoint. Those that other owners have set since hold no writes of theirs, and are set again."""
        target, *later = self.stack[position:]
        others = [each for each in later if each.owner is not target.owner and each.is_needed]
        if self.trial and self.trial.savepoint in self.stack[position:]:
            self.trial = None
        self._releases = []
        self.run(f"ROLLBACK TO SAVEPOINT {target.name}", *(f"SAVEPOINT {each.name}" for each in others))
        self.stack[position + 1 :] = others
        for savepoint in self.stack[position:]:
            savepoint.writers = set()

    def has_other_writers(self, owner: Owner, position: int) -> bool:
        return any(savepoint.writers - {owner} for savepoint in self.stack[position:])

    def decide_trial(self) -> None:
        """End the trial, if there is one, by asking PostgreSQL whether it wrote."""
        if (trial := self.trial) is None or get_status(self._root) != Status.OPEN:
            return
        locks = read_locks(self.run)
        has_id = locks.levels > (self._base or 0) + self.stack.index(trial.savepoint)
        if has_id:
            trial.savepoint.owner.note_row_locks()
        # Locking a row assigns a transaction ID too.
        self.end_trial(wrote=has_id and (not trial.locks or (trial.calls_function and bool(locks.written))))

    def end_trial(self, *, wrote: bool) -> None:
        """End the trial. Its savepoint stays only if its owner may have to return to it."""
        assert self.trial is not None
        savepoint, calls_function, self.trial = self.trial.savepoint, self.trial.calls_function, None
        if wrote:
            savepoint.owner.note_write()
            if calls_function:  # possibly before a savepoint of the application
                savepoint.writers.add(savepoint.owner)
        if self.stack[-1] is savepoint and not (wrote and savepoint.name == savepoint.owner.savepoint_name):
            self.release_top()
