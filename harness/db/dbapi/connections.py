"""The driver connections of the harness's own engine: guarded, and reset after each job."""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from psycopg2.extensions import STATUS_READY
from psycopg2.extensions import cursor as PgCursor

from harness.db.dbapi import batching
from harness.db.dbapi.batching import BatchingConnection
from harness.db.dbapi.cursors import CursorOwner, CursorProxy, guard_cursor_class
from harness.db.dbapi.drivers import TxStatus, confirmed_commit, get_status
from harness.db.guard import TransactionGuard
from harness.db.statements import Effect, inspect_sql

#: DISCARD ALL, except for cached plans. Unlike DISCARD ALL, this can share a round trip with COMMIT.
_RESET = (
    "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; DEALLOCATE ALL; UNLISTEN *; DISCARD TEMP; "
    "SELECT pg_advisory_unlock_all(); DISCARD SEQUENCES"
)
#: The guard of the connection with a `sent_encoding` on which this context has last sent a statement.
LAST_GUARD: ContextVar[TransactionGuard | None] = ContextVar("harness_last_guard", default=None)
_SESSION_SETTINGS = (
    "SELECT format('SELECT set_config(%L, %L, false)', name, current_setting(name)) FROM pg_settings "
    "WHERE source = 'session' AND NOT starts_with(name, 'transaction_')"
)


class OwnConnection(CursorOwner):
    """The behaviour that both drivers' connection classes share."""

    cursor: Any
    autocommit: Any
    #: Reset the database session when the current transaction ends.
    reset_due = False
    #: The SQL that restores the session to its state after the engine's `connect` listeners.
    reset_sql = ""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.guard = TransactionGuard()
        self._setup: list[str] = []

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        result = super().send(sql, parameters, execute)
        if not self.reset_sql and inspect_sql(sql).effect is Effect.changes_session:
            # pg_settings lists neither custom settings nor the role.
            statement = self.cursor().mogrify(sql, parameters)
            self._setup.append(statement.decode() if isinstance(statement, bytes) else statement)
        return result

    def finish_setup(self) -> None:
        """Remember the current session state as the one that each job starts with."""
        with self.cursor() as cursor:
            cursor.execute(_SESSION_SETTINGS)
            self.reset_sql = "\n; ".join([_RESET, *(row[0] for row in cursor), *self._setup])
        self._end_after([], "COMMIT")

    def commit(self) -> None:
        confirmed_commit(self, self.guard, partial(self._end_after, statement="COMMIT"))

    def rollback(self) -> None:
        # Not rejected: SQLAlchemy rolls back by itself after a failed flush.
        self.guard.note_rollback()
        self._end_after([], "ROLLBACK")

    def _end_after(self, before: list[str], statement: str) -> None:
        statements = [*before, statement] if before or get_status(self) != TxStatus.IDLE else []
        if self.reset_due:
            statements.append(self.reset_sql)
        if statements:
            self._send_last("; ".join(statements))
        self.reset_due = False

    def _send_last(self, sql: str) -> None:
        """Send `sql`, leaving the connection outside a transaction."""
        raise NotImplementedError


class GuardedConnection(OwnConnection, BatchingConnection):
    """The harness's connection class for psycopg2."""

    #: The encoding in which it writes, if `tolerate_any_bytes` has told the server another.
    sent_encoding: str | None = None

    def watch(self, execute: Callable[[], Any]) -> Any:
        if self.sent_encoding:
            LAST_GUARD.set(self.guard)
        return super().watch(execute)

    def cursor(self, name: Any = None, cursor_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        factory = guard_cursor_class(cursor_factory or getattr(self, "cursor_factory", None) or PgCursor)
        cursor = super().cursor(name, factory, *args, **kwargs)
        cursor.connection = self
        return cursor

    def rollback(self) -> None:
        has_work = self.reset_due or self._began_in_text or self.status != STATUS_READY
        if has_work or self.get_transaction_status() != TxStatus.IDLE:
            super().rollback()
        else:  # nothing to roll back, which is the case after every job and at every check-in
            self.guard.note_rollback()

    def _end_after(self, before: list[str], statement: str) -> None:
        if not self.accepts_commit_in_text:
            if before:
                batching.run(self, *before)
            self.end(statement)
            before = []
        try:
            super()._end_after(before, statement)
        finally:
            if not self.closed and self.get_transaction_status() == TxStatus.IDLE:
                self._hand_back()

    def _send_last(self, sql: str) -> None:
        in_text = self.accepts_commit_in_text
        if not in_text:
            self.autocommit = True
        try:
            PgCursor(self).execute(sql)
        finally:
            if not in_text and not self.closed:
                self.autocommit = False


@cache
def get_psycopg_class() -> Any:
    """Return the connection class for psycopg 3, which is an optional dependency."""
    import psycopg

    base: Any = psycopg.Connection

    class PsycopgConnection(OwnConnection, base):  # type: ignore[misc]
        def cursor(self, *args: Any, **kwargs: Any) -> Any:
            return CursorProxy(super().cursor(*args, **kwargs), self)

        def _send_last(self, sql: str) -> None:
            # Outside a transaction psycopg sends BEGIN first.
            psycopg.ClientCursor(self).execute(f"COMMIT; {sql}" if get_status(self) == TxStatus.IDLE else sql)

    return PsycopgConnection
