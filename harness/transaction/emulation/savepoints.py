"""The savepoints of the application connections that share a job's transaction.

Savepoints form a stack, so one connection cannot roll back once another has written on top of it. A connection that has
only read must not be in the way, but any statement may write. So it runs under a provisional savepoint, which is kept
only if it has written. That never matters if the connection ends before another is used. Otherwise PostgreSQL is asked.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol

from harness.db import first_savepoint
from harness.db.dbapi.drivers import TxStatus, get_status, is_asyncpg
from harness.transaction.emulation.local_settings import SettingsScope
from harness.transaction.misuse.probes import may_read_locks, read_locks
from harness.transaction.proxy import ConnectionProxy, SavepointProxy


class SavepointOwner(Protocol):
    """A connection of the application."""

    #: The savepoint that its `rollback()` returns to.
    savepoint_name: str

    def note_write(self) -> None: ...

    def note_row_locks(self) -> None: ...


@dataclass(eq=False)
class Savepoint:
    owner: SavepointOwner
    name: str
    #: The application's name for it, until that is released. Every SQLAlchemy connection uses the same ones.
    alias: str | None = None
    #: The owner's settings when the application set it.
    settings: SettingsScope | None = None
    #: The connections and nested jobs that have written since this savepoint and before the next one.
    writers: set[object] = field(default_factory=set)

    @property
    def is_needed(self) -> bool:
        """Whether its owner may still return to it."""
        return self.alias is not None or self.name == self.owner.savepoint_name


@dataclass(slots=True)
class ProvisionalSavepoint:
    """A savepoint and its owner's statements since, none of which looks like a write."""

    savepoint: Savepoint
    locks: bool = False
    calls_function: bool = False


class Savepoints:
    """The stack of savepoints on `root`, of which at most one is provisional."""

    def __init__(self, root: ConnectionProxy) -> None:
        self._root = root
        self.stack: list[Savepoint] = []
        self.provisional: ProvisionalSavepoint | None = None
        #: RELEASE statements that travel with the next statement. The job's COMMIT makes them unnecessary.
        self._releases: list[str] = []
        #: The levels of the transaction below the stack.
        self._base = None if isinstance(root, SavepointProxy) else 1
        self.first = root.first_savepoint or first_savepoint.FirstSavepoint("")

    def run(self, *statements: str) -> list[Any]:
        """Send the postponed statements and then `statements`, and return the rows of the last one."""
        if self.first.is_next:
            self.first.skip()
        if self._releases and (not statements or is_asyncpg(self._root)):  # which would prepare each RELEASE
            self._run_commands()
        releases, self._releases = self._releases, []
        return self._root.run(*releases, *statements) if statements else []

    def _run_commands(self, *commands: str) -> None:
        releases, self._releases = self._releases, []
        if releases or commands:
            self._root.run_commands(*releases, *commands)

    def clear(self) -> None:
        """Record that the job's transaction has ended."""
        self.stack = []
        self.provisional = None
        self._releases = []
        self.first.clear()

    def find(self, owner: SavepointOwner, name: str) -> int | None:
        """Return the position of the owner's newest savepoint with this name or alias."""
        found = (n for n, each in enumerate(self.stack) if each.owner is owner and name in (each.name, each.alias))
        return max(found, default=None)

    def create(self, owner: SavepointOwner, name: str) -> Savepoint:
        """Set a savepoint. If the one that came with the fence serves, it keeps its own name."""
        if self._base is None:
            self._base = read_locks(self.run).levels if may_read_locks(self.run) else 0
        if self.first.take():
            if name == owner.savepoint_name:
                owner.savepoint_name = first_savepoint.NAME
            name = first_savepoint.NAME
        else:
            self._run_commands(f"SAVEPOINT {name}")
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
        if self.provisional and self.provisional.savepoint in self.stack[position:]:
            self.resolve_provisional()
        for savepoint in self.stack[position:]:
            if savepoint.owner is owner:
                savepoint.alias = None
        self.release_unneeded()

    def release_unneeded(self) -> None:
        """Release the savepoints at the top that no owner can return to."""
        while self.stack and not (
            self.stack[-1].is_needed or (self.provisional and self.provisional.savepoint is self.stack[-1])
        ):
            self.release_top()

    def roll_back(self, position: int) -> None:
        """Return to a savepoint. Those that other owners have set since hold no writes of theirs, and are set again."""
        target, *later = self.stack[position:]
        others = [each for each in later if each.owner is not target.owner and each.is_needed]
        if self.provisional and self.provisional.savepoint in self.stack[position:]:
            self.provisional = None
        self._releases = []
        self._run_commands(f"ROLLBACK TO SAVEPOINT {target.name}", *(f"SAVEPOINT {each.name}" for each in others))
        self.stack[position + 1 :] = others
        for savepoint in self.stack[position:]:
            savepoint.writers = set()

    def has_other_writers(self, owner: SavepointOwner, position: int) -> bool:
        return any(savepoint.writers - {owner} for savepoint in self.stack[position:])

    def resolve_provisional(self) -> None:
        """Ask PostgreSQL whether anything was written under the provisional savepoint, if there is one."""
        if (provisional := self.provisional) is None or get_status(self._root) != TxStatus.OPEN:
            return
        locks = read_locks(self.run)
        levels_below = (self._base or 0) + int(self.first.is_spare)
        has_id = locks.levels > levels_below + self.stack.index(provisional.savepoint)
        if has_id:
            provisional.savepoint.owner.note_row_locks()
        # Locking a row assigns a transaction ID too.
        self.end_provisional(
            wrote=has_id and (not provisional.locks or (provisional.calls_function and bool(locks.written)))
        )

    def end_provisional(self, *, wrote: bool) -> None:
        """Keep the provisional savepoint if its owner may have to return to it, and otherwise release it."""
        assert self.provisional is not None
        savepoint, calls_function, self.provisional = self.provisional.savepoint, self.provisional.calls_function, None
        if wrote:
            savepoint.owner.note_write()
            if calls_function:  # possibly before a savepoint of the application
                savepoint.writers.add(savepoint.owner)
        if self.stack[-1] is savepoint and not (wrote and savepoint.name == savepoint.owner.savepoint_name):
            self.release_top()
