"""Run the transactions of several application connections inside the one transaction of a job.

With `defer_commits`, each gets a savepoint at its first write. Savepoints form a stack, so one of them cannot be rolled
back once another connection has written on top of it. That fails the job rather than losing either write.
"""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from harness.core.errors import UsageError
from harness.db.borrowed import BorrowedConnection, new_savepoint_name
from harness.db.drivers import Status, get_status
from harness.db.guard import rejection
from harness.db.local_settings import LocalSettings, SessionSettings
from harness.db.statements import Effect, inspect_sql
from harness.db.transaction import JobTransaction

_SAVEPOINT = re.compile(r"\s*(SAVEPOINT|RELEASE|ROLLBACK\s+TO)\s+(?:SAVEPOINT\s+)?([\w\"]+)", re.IGNORECASE)
#: The rows that this backend has changed in the tables on which its transaction holds a write lock.
_COUNT_CHANGES = (
    "SELECT coalesce(sum(pg_stat_get_xact_tuples_inserted(relation) + pg_stat_get_xact_tuples_updated(relation) "
    "+ pg_stat_get_xact_tuples_deleted(relation)), 0) FROM pg_locks "
    "WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"
)
DISCARDED = (
    "closed or rolled back a session with uncommitted changes. Pass defer_commits=True and keep the session's commit() "
    "and rollback() calls, or leave the session open: the job commits it."
)


@dataclass(eq=False)
class _Savepoint:
    owner: "JoinedConnection"
    name: str
    #: The connections that have written since this savepoint and before the next one.
    writers: set[object] = field(default_factory=set)


class JoinState:
    """The state that all joined connections of one job share."""

    def __init__(self, transaction: JobTransaction, root: BorrowedConnection) -> None:
        self.transaction, self.root = transaction, root
        self.savepoints: list[_Savepoint] = []
        #: The connections with writes that they have not committed.
        self.dirty: set[JoinedConnection] = set()
        self.settings = LocalSettings(root.run)
        self.session_settings = SessionSettings(root.run)
        root.before_send = lambda: self.settings.switch(None)  # a local role may not reach the harness's tables
        #: The harness is the caller: commits are allowed, and `SET LOCAL` applies to the whole job.
        self.privileged = False
        self.closed = False
        #: Serializes the statements of concurrent coroutines.
        self.exclusive: Callable[[], AbstractContextManager[None]] = nullcontext


class JoinedConnection(BorrowedConnection):
    """The DBAPI connection that the application's pool returns inside a job."""

    def __init__(self, state: JoinState, *, autocommit: bool) -> None:
        super().__init__(state.root.raw)
        #: No rollback undoes this connection's statements. They still commit with the job.
        self.autocommit = autocommit
        state.session_settings.open(self)
        self.state, self.guard = state, state.transaction.guard
        self._name = new_savepoint_name()

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        state, traits = self.state, inspect_sql(sql)
        if state.closed:
            raise UsageError("This connection was opened inside a job that has ended. Open one in each job.")
        with state.exclusive():
            state.root.ensure_begun()
            if self.guard.active:
                self.guard.run_pending()
            if get_status(self.raw) != Status.FAILED:
                self._apply_settings(sql, parameters)
            if command := _SAVEPOINT.match(sql):
                self._note_savepoint(command[1].upper(), command[2])
            elif traits.writes and not self.guard.read_only:
                self._note_write()
            elif traits.calls_function and state.transaction.options.defer_commits and not self.guard.read_only:
                return self._call_function(sql, parameters, execute)
            return super().send(sql, parameters, execute)

    def _apply_settings(self, sql: str, parameters: Any) -> None:
        state, traits = self.state, inspect_sql(sql)
        state.settings.switch(self)
        state.session_settings.switch(self)
        if state.privileged:
            return
        if traits.effect is Effect.changes_session:
            state.session_settings.track(self, sql, parameters)
            if self.autocommit:
                state.session_settings.end(self, undo=False)
        elif traits.sets_local:
            state.settings.track(sql, parameters)

    def _note_write(self) -> None:
        self._ensure_savepoint()
        if not self.autocommit:
            self.state.dirty.add(self)
        for savepoint in self.state.savepoints[-1:]:
            savepoint.writers.add(self)

    def _call_function(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        """Send a SELECT that calls a function, and ask the server whether it wrote."""
        stack, name = self.state.savepoints, self._name
        if stack and self in stack[-1].writers and self in self.state.dirty:
            return super().send(sql, parameters, execute)
        is_first = self._find(name) is None
        self._ensure_savepoint()
        before = self.run(_COUNT_CHANGES)
        try:
            result = super().send(sql, parameters, execute)
        except Exception:
            self._note_write()  # so that rollback() recovers
            raise
        if self.run(_COUNT_CHANGES) != before:
            self.guard.wrote = True
            self._note_write()
        elif is_first and self._find(name) is not None:
            self.run(f"RELEASE SAVEPOINT {name}")
            stack.pop()
        return result

    def set_autocommit(self, level: Any) -> None:
        self.autocommit = bool(level)

    def set_isolation_level(self, level: Any) -> None:
        self.autocommit = level in (0, "autocommit")  # in psycopg2's and asyncpg's terms

    def close(self) -> None:
        super().close()
        self.state.session_settings.displaced.pop(self, None)

    def commit(self) -> None:
        state = self.state
        if state.closed:
            return
        if self.guard.active and not (
            state.transaction.options.defer_commits or state.privileged or self.guard.read_only
        ):
            self.guard.fail(rejection("commit"))
        with state.exclusive():
            state.session_settings.end(self, undo=False)
            self._end()

    def rollback(self) -> None:
        state = self.state
        if state.closed:
            return
        with state.exclusive():
            if self in state.dirty and not state.transaction.options.defer_commits:
                state.transaction.report(DISCARDED, fatal=True)
            elif self in state.dirty and self._roll_back_to(self._name):
                if get_status(self.raw) == Status.OPEN:
                    self.guard.run_pending()
                    state.settings.switch(self)
                    state.session_settings.switch(self)
                self.run(f"ROLLBACK TO SAVEPOINT {self._name}")
            state.session_settings.end(self, undo=get_status(self.raw) == Status.OPEN)
            self._end()

    def _end(self) -> None:
        state, stack = self.state, self.state.savepoints
        state.dirty.discard(self)
        state.settings.end(self)
        # SQLAlchemy leaves a savepoint in place after rolling back to it, and every connection uses the same names.
        while stack and stack[-1].owner is self and get_status(self.raw) == Status.OPEN:
            self.run(f"RELEASE SAVEPOINT {stack[-1].name}")
            self._release(len(stack) - 1)
        self._name = new_savepoint_name()

    def _ensure_savepoint(self) -> None:
        state = self.state
        can_roll_back = state.transaction.options.defer_commits and not self.autocommit
        if can_roll_back and self not in state.dirty and self._find(self._name) is None:
            self.run(f"SAVEPOINT {self._name}")
            state.savepoints.append(_Savepoint(self, self._name))

    def _note_savepoint(self, verb: str, name: str) -> None:
        if verb == "SAVEPOINT":
            self._ensure_savepoint()
            self.state.savepoints.append(_Savepoint(self, name))
        elif verb != "RELEASE":
            self._roll_back_to(name)
        elif (position := self._find(name)) is not None:
            self._release(position)

    def _find(self, name: str) -> int | None:
        stack = self.state.savepoints
        return next((n for n in reversed(range(len(stack))) if stack[n].owner is self and stack[n].name == name), None)

    def _release(self, position: int) -> None:
        stack = self.state.savepoints
        if position:
            stack[position - 1].writers.update(*(savepoint.writers for savepoint in stack[position:]))
        del stack[position:]

    def _roll_back_to(self, name: str) -> bool:
        """Update the stack for a rollback. If that would undo another connection's writes, fail the job instead."""
        stack, position = self.state.savepoints, self._find(name)
        if position is None or any(savepoint.writers - {self} for savepoint in stack[position:]):
            self.state.transaction.report(
                "rolled back or closed a session after another session had written. They share the job's transaction, "
                "so both would be undone. Commit or roll back the first session before the second one writes.",
                fatal=True,
            )
            return False
        stack[position:] = [_Savepoint(self, name)]
        return True
