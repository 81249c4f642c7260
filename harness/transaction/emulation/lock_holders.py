"""Let the locks of concurrent sessions exclude each other, although the sessions share one connection.

PostgreSQL never makes a connection wait for itself. So a coroutine that may need a lock waits here while another one's
session holds any. A thread cannot wait, and is rejected.
"""

import asyncio
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy.util import await_only

from harness.db.statements import Traits
from harness.transaction.emulation.observer import JobObserver
from harness.transaction.misuse.probes import read_advisory_locks

#: Seconds to wait for a holder that sends nothing. It may be waiting in turn.
MAX_IDLE = 30.0
#: That wait once the holder's tasks have finished. Their caller may still commit, as after `asyncio.wait_for()`.
MAX_IDLE_AFTER_TASKS = 1.0
_CHANGES_ROWS = re.compile(r"\b(?:update|delete|merge)\b")
_CONCURRENT = (
    "took locks in concurrent sessions. They share the job's connection, so their locks would not exclude each other. "
    "Use one session at a time, or pass atomic=False."
)


@dataclass(eq=False)
class Hold:
    """The locks of one connection."""

    #: The threads or asyncio tasks that have used the connection under these locks. They must not wait for them.
    users: set[Any] = field(default_factory=set)
    #: Its statements that have asked for locks, rather than just changed rows.
    statements_with_locks: set[str] = field(default_factory=set)
    #: Session-level advisory locks, which outlast the transaction.
    session_locks: int = 0
    statements: int = 0
    #: The value of `statements` when waiting for it proved pointless.
    idle_at: int = -1


#: The holds of the code that started the current task, and presumably waits for it.
_INHERITED: ContextVar[frozenset[Hold]] = ContextVar("harness_holds", default=frozenset())


class LockHolders:
    """The connections of one job that hold locks."""

    def __init__(self, observer: JobObserver) -> None:
        self._observer = observer
        self._holds: dict[object, Hold] = {}
        self._last_users: dict[object, object] = {}

    def run_when_free[T](
        self,
        connection: object,
        traits: Traits,
        exclusive: Callable[[], AbstractContextManager[Any]],
        find_hidden_locks: Callable[[], None],
        send: Callable[[], T],
    ) -> T:
        """Call `send` inside `exclusive`, once no other user holds locks that the statement might need."""
        user = self._last_users[connection] = self._get_user()
        takes_locks = traits.locks or (traits.writes and bool(_CHANGES_ROWS.search(traits.code)))
        may_wait = takes_locks or (traits.is_query and traits.calls_function)
        may_wait &= not (traits.releases_lock or traits.tries_advisory_lock)
        in_line: ExitStack | None = None
        try:
            while True:
                with exclusive():
                    find_hidden_locks()
                    others = self._find_others(connection, user) if may_wait else []
                    if not (busy := others and [hold for hold in others if hold.idle_at != hold.statements]):
                        running = filter(self._is_running, others)
                        if takes_locks and any(traits.locks or hold.statements_with_locks for hold in running):
                            self._observer.reject(_CONCURRENT)
                        self._note(connection, user, traits, takes_locks)
                        if not traits.locks:
                            return send()
                        with self._check_attempt(connection, traits):
                            return send()
                if in_line:
                    self._wait(busy[0])
                else:
                    (in_line := ExitStack()).enter_context(self._line_up())
        finally:
            if in_line:
                in_line.close()

    @contextmanager
    def _check_attempt(self, connection: object, traits: Traits) -> Iterator[None]:
        """Reject a statement that does not wait for locks, and that another session's lock should have turned away."""
        others = [hold for owner, hold in self._holds.items() if owner is not connection and hold.statements_with_locks]
        run = self._observer.transaction.raw.run
        before = read_advisory_locks(run) if others and traits.tries_advisory_lock else None
        yield
        is_repeated = "skip locked" in traits.code and any(traits.code in hold.statements_with_locks for hold in others)
        if is_repeated or (before and before == read_advisory_locks(run)):
            self._observer.reject(_CONCURRENT)

    def _find_others(self, connection: object, user: object) -> list[Hold]:
        if connection in self._holds:  # two holders would wait for each other
            return []
        return [hold for hold in self._holds.values() if user not in hold.users and hold not in _INHERITED.get()]

    def _note(self, connection: object, user: object, traits: Traits, takes_locks: bool) -> None:
        if takes_locks:
            self.add(connection)
            _INHERITED.set(_INHERITED.get() & set(self._holds.values()) | {self._holds[connection]})
        if hold := self._holds.get(connection):
            hold.users.add(user)
            if traits.locks:
                hold.statements_with_locks.add(traits.code)
            hold.session_locks += ("advisory_lock" in traits.code) - traits.releases_lock
            hold.statements += 1

    def add(self, connection: object) -> None:
        """Record that a connection holds locks."""
        self._holds.setdefault(connection, Hold()).users.add(self._last_users.get(connection))

    def end_transaction(self, connection: object) -> None:
        """Release the locks of a connection's transaction."""
        if self._holds and (hold := self._holds.get(connection)) and hold.session_locks <= 0:
            self._release(connection)

    def remove(self, connection: object) -> None:
        """Forget a connection that is closed."""
        self._last_users.pop(connection, None)
        self._release(connection)

    def _release(self, connection: object) -> None:
        self._holds.pop(connection, None)

    def _get_user(self) -> object:
        return threading.get_ident()

    def _is_running(self, hold: Hold) -> bool:
        return True

    def _line_up(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _wait(self, hold: Hold) -> None:
        hold.idle_at = hold.statements


class AsyncLockHolders(LockHolders):
    """The same for asyncio tasks, which wait in a line."""

    def __init__(self, observer: JobObserver) -> None:
        super().__init__(observer)
        self._line = asyncio.Lock()
        self._released = asyncio.Event()

    def _release(self, connection: object) -> None:
        if self._holds.pop(connection, None):
            self._released.set()

    def _get_user(self) -> object:
        return asyncio.current_task()

    def _is_running(self, hold: Hold) -> bool:
        return any(task and not task.done() for task in hold.users)

    @contextmanager
    def _line_up(self) -> Iterator[None]:
        await_only(self._line.acquire())
        try:
            yield
        finally:
            self._line.release()

    def _wait(self, hold: Hold) -> None:
        running = [task for task in hold.users if task and not task.done()]
        statements = hold.statements
        idle_after_tasks = MAX_IDLE_AFTER_TASKS if self._observer.options.defer_commits else 0
        timeout = MAX_IDLE if running else idle_after_tasks
        self._released.clear()
        released = asyncio.ensure_future(self._released.wait())
        try:
            done, _ = await_only(asyncio.wait([released, *running], timeout=timeout, return_when="FIRST_COMPLETED"))
        finally:
            released.cancel()
        if not done:
            hold.idle_at = statements
