"""Let the locks of concurrent sessions exclude each other, although the sessions share one connection.

PostgreSQL never makes a connection wait for itself. So a coroutine that may need a lock waits here while another one's
session holds any. A thread cannot wait, and is rejected.
"""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from harness.db.statements import Traits
from harness.db.transaction import JobTransaction

_CHANGES_ROWS = re.compile(r"\b(?:update|delete|merge)\b")
_CONCURRENT = (
    "took locks in concurrent sessions. They share the job's connection, so their locks would not exclude each other. "
    "Use one session at a time, or pass atomic=False."
)


@dataclass(eq=False)
class Hold:
    """The locks of one connection."""

    #: The threads or asyncio tasks that have used the connection since. They would wait for themselves.
    users: set[object] = field(default_factory=set)
    #: Whether it has asked for locks, rather than just changed rows.
    is_explicit: bool = False
    #: Session-level advisory locks, which outlast the transaction.
    session_locks: int = 0


#: The holds of the code that started the current task, and presumably waits for it.
_INHERITED: ContextVar[frozenset[Hold]] = ContextVar("harness_holds", default=frozenset())


class LockHolders:
    """The connections of one job that hold locks."""

    def __init__(self, transaction: JobTransaction) -> None:
        self._transaction = transaction
        self._holds: dict[object, Hold] = {}
        self._last_users: dict[object, object] = {}
        self.get_user: Callable[[], object] = threading.get_ident
        #: Waits until `on_progress` is called. Returns False if that does not happen.
        self.wait: Callable[[], bool] = lambda: False
        self.on_progress: Callable[[], object] = lambda: None

    @contextmanager
    def take_turn(
        self,
        connection: object,
        traits: Traits,
        exclusive: Callable[[], AbstractContextManager[Any]],
        find_hidden_locks: Callable[[], None],
    ) -> Iterator[None]:
        """Enter `exclusive` once no other user holds locks that the statement might need."""
        user = self._last_users[connection] = self.get_user()
        takes_locks = traits.locks or (traits.writes and bool(_CHANGES_ROWS.search(traits.code)))
        may_wait, gave_up = takes_locks or (traits.is_query and traits.calls_function), False
        while True:
            with exclusive():
                find_hidden_locks()
                others = self._find_others(connection, user) if may_wait and not traits.releases_lock else []
                if not others or gave_up:
                    if takes_locks and any(traits.locks or hold.is_explicit for hold in others):
                        self._transaction.reject(_CONCURRENT, fatal=True)
                    self._note(connection, user, traits, takes_locks)
                    yield
                    return
            gave_up = not self.wait()

    def _find_others(self, connection: object, user: object) -> list[Hold]:
        holds = (hold for holder, hold in self._holds.items() if holder is not connection)
        others = [hold for hold in holds if user not in hold.users and hold not in _INHERITED.get()]
        return [] if connection in self._holds else others  # two holders would wait for each other

    def _note(self, connection: object, user: object, traits: Traits, takes_locks: bool) -> None:
        if takes_locks:
            self.add(connection)
            _INHERITED.set(_INHERITED.get() & set(self._holds.values()) | {self._holds[connection]})
        if hold := self._holds.get(connection):
            hold.users.add(user)
            hold.is_explicit |= traits.locks
            hold.session_locks += ("advisory_lock" in traits.code) - traits.releases_lock
            self.on_progress()

    def add(self, connection: object) -> None:
        """Record that a connection holds locks."""
        self._holds.setdefault(connection, Hold()).users.add(self._last_users.get(connection))

    def end_transaction(self, connection: object) -> None:
        """Release the locks of a connection's transaction."""
        if (hold := self._holds.get(connection)) and hold.session_locks <= 0:
            del self._holds[connection]
            self.on_progress()

    def remove(self, connection: object) -> None:
        """Forget a connection that is closed."""
        self._last_users.pop(connection, None)
        if self._holds.pop(connection, None):
            self.on_progress()
