"""What a handler gets to write with: a session and a connection that refuse to end the transaction.

The harness commits a handler's effects together with the fence. Effects that are committed earlier or later would have
no fence. What a handler changes in the database session (a SET, a lock, a LISTEN) ends with its job: the connection is
closed, and the next job gets a new one."""

import re
from enum import Enum, auto
from typing import Any, NoReturn

from psycopg2 import Error, InternalError
from psycopg2.extensions import (
    TRANSACTION_STATUS_IDLE,
    TRANSACTION_STATUS_INTRANS,
    TRANSACTION_STATUS_UNKNOWN,
)
from psycopg2.extensions import connection as PgConnection
from psycopg2.extensions import cursor as PgCursor
from sqlalchemy.orm import Session, SessionTransaction

from harness.core.errors import HarnessError, TransactionRefused


class WorkSession(Session):
    """The session that a handler gets. Only the harness commits, rolls back and closes it."""

    def commit(self) -> NoReturn:
        refuse("commit")

    def rollback(self) -> NoReturn:
        refuse("roll back")

    def begin(self, nested: bool = False) -> SessionTransaction:
        """A savepoint. TransactionRefused without `nested`: the transaction has begun."""
        if not nested:
            refuse("begin a transaction: it is in one. `with session.begin():` around its work is not needed")
        return super().begin(nested=True)

    def close(self) -> NoReturn:
        refuse("close the session")

    def reset(self) -> NoReturn:
        refuse("reset the session")

    def invalidate(self) -> NoReturn:
        refuse("invalidate the session")

    def prepare(self) -> NoReturn:
        refuse("prepare a two-phase commit")


def refuse(what: str) -> NoReturn:
    """Raise TransactionRefused: the handler may not do `what`."""
    raise TransactionRefused(
        "The handler's transaction belongs to the harness: it commits the effects together with the fence, so the "
        f"handler may not {what}. Leave it out; for the id of a new row write session.flush() in its place. To undo "
        "a part, use `with session.begin_nested():`, to undo all, raise an exception."
    )


#: in_failed_sql_transaction: an earlier statement has failed.
IN_FAILED_TRANSACTION = "25P02"


class Failing:
    """Remembers which error has aborted the transaction: the errors of later statements only say that one has."""

    #: SQLSTATE and text of that error.
    failed: tuple[str, str] | None = None

    def note_failed(self, error: Error) -> None:
        if error.pgcode != IN_FAILED_TRANSACTION:
            self.failed = error.pgcode or "", f"{type(error).__name__}: {str(error).strip()}"


class NotDeferred(HarnessError):
    """A handler has used the connection in such a way that its COMMIT can't wait."""


class GuardedConnection(Failing, PgConnection):
    """The driver's connection, which saves every job a round trip and refuses to commit while a handler runs.

    psycopg2 sends BEGIN as a message of its own; `first()` sends it together with the first statement. psycopg2 knows
    nothing of such a transaction: it is in autocommit mode meanwhile, and `_end` ends the transaction.
    """

    #: A handler is running.
    at_work = False
    #: The transaction was rolled back under the handler, and the fence with it.
    ended = False
    #: A handler has changed the database session: no other job may get it.
    session_changed = False
    #: Is COMMIT sent later, by `first` or `settle`? Then `commit` only notes that it is due, where that can be.
    defers = False
    #: Must it be? Others are in the transaction. Where it can't, `commit` raises NotDeferred.
    shared = False
    #: All is done but for the COMMIT. Nobody may use the connection before that.
    due = False
    #: What the server said when it ended the connection. The driver's exception does not have it.
    last_words = ""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cursor_factory = GuardedCursor

    @property
    def is_lost(self) -> bool:
        """Has this connection broken? An error that says so may be about another server's (postgres_fdw, dblink)."""
        lost = bool(self.closed) or self.info.transaction_status == TRANSACTION_STATUS_UNKNOWN
        if lost and not self.last_words:
            self.last_words = (self.info.error_message or "").partition("\n")[0]
        return lost

    def first(self, sql: str, parameters: dict[str, Any]) -> Any:
        """Run `sql` in the transaction, begun here if there is none; its first row or None. Errors are psycopg2's.

        A COMMIT that is due goes with it. After an error it may have happened or not, but for two cases: without a
        transaction now it has failed, and after a lock time-out in one it is done.
        """
        if self.due:
            self._check_due()
            self.failed = None
            sql = "COMMIT; BEGIN; " + sql
        elif self.get_transaction_status() == TRANSACTION_STATUS_IDLE and self.isolation_level is None:
            self.autocommit = True
            sql = "BEGIN; " + sql
        cursor = super().cursor(cursor_factory=PgCursor)
        cursor.execute(sql, parameters)
        return cursor.fetchone()

    def alone(self, sql: str, parameters: dict[str, Any]) -> None:
        """Run `sql` outside of any transaction, in one round trip. Errors are psycopg2's."""
        self.autocommit = True
        try:
            super().cursor(cursor_factory=PgCursor).execute(sql, parameters)
        finally:
            self._leave_autocommit()

    def cursor(self, name: Any = None, *args: Any, **kwargs: Any) -> Any:
        if name is not None:
            # psycopg2 allows named cursors only outside of autocommit. It sends another BEGIN, which changes nothing.
            self._leave_autocommit()
        return super().cursor(name, *args, **kwargs)

    def lobject(self, *args: Any, **kwargs: Any) -> Any:
        self._leave_autocommit()
        return super().lobject(*args, **kwargs)

    def commit(self) -> None:
        if self.at_work:
            refuse("commit its connection")
        if self.defers and self.autocommit and not self.session_changed:
            self.due = self.get_transaction_status() == TRANSACTION_STATUS_INTRANS
        if not self.due:
            if self.shared:
                raise NotDeferred
            super().commit()
            self._end("COMMIT")

    def settle(self) -> None:
        """Send the COMMIT that is due, if one is. Errors are psycopg2's."""
        if self.due:
            self._check_due()
            self._end("COMMIT")

    def _check_due(self) -> None:
        """The COMMIT that is due is sent now. Of a transaction that has failed it would succeed, and keep nothing."""
        self.due = False
        if self.get_transaction_status() != TRANSACTION_STATUS_INTRANS:
            self.abandon()
            raise InternalError("the transaction has failed or ended before its COMMIT was sent")

    def abandon(self) -> None:
        """Roll back whatever is open, also where a COMMIT is due."""
        self.due = self.defers = self.shared = False
        if self.get_transaction_status() != TRANSACTION_STATUS_IDLE and not self.closed:
            self.rollback()

    def rollback(self) -> None:
        if self.due:
            return  # SQLAlchemy's pool does so with every connection that it gets back
        # Not refused: SQLAlchemy rolls back by itself after a failed flush.
        self.ended = True
        super().rollback()
        self._end("ROLLBACK")

    def _end(self, statement: str) -> None:
        """End a transaction that `first()` began."""
        self.failed = None
        try:
            if self.get_transaction_status() != TRANSACTION_STATUS_IDLE:
                self.autocommit = True
                super().cursor(cursor_factory=PgCursor).execute(statement)
        finally:
            self._leave_autocommit()

    def _leave_autocommit(self) -> None:
        """Have the following statements run in a transaction again."""
        if self.autocommit and not self.closed:
            self.autocommit = False


class GuardedCursor(PgCursor):
    """While a handler is running: refuses SQL that ends the transaction, and notes SQL that changes the session."""

    def execute(self, query: Any, vars: Any = None) -> None:
        connection: Any = self.connection
        if connection.due:
            refuse("use its connection when it has returned")
        if connection.at_work:
            sql = _text(query, self)
            effect = effect_of(sql)
            if effect is Effect.ends_transaction:
                refuse(f"send {sql.strip()[:60]!r}")
            if effect is Effect.changes_session:
                connection.session_changed = True
        try:
            super().execute(query, vars)
        except Error as error:
            connection.note_failed(error)
            raise

    def executemany(self, query: Any, vars_list: Any) -> None:
        try:
            super().executemany(query, vars_list)
        except Error as error:
            self.connection.note_failed(error)  # type: ignore[attr-defined]
            raise


def _text(query: Any, cursor: Any) -> str:
    if isinstance(query, str):
        return query
    return query.decode(errors="replace") if isinstance(query, bytes) else str(query.as_string(cursor))


class Effect(Enum):
    """What a handler's SQL does beyond its own transaction."""

    none = auto()
    ends_transaction = auto()
    changes_session = auto()
    """Something stays in the database session after the transaction."""


_GAP = r"(?:\s|--[^\n]*\n|/\*.*?\*/)*"
_ROLLBACK = r"ROLLBACK(?!\s+(?:WORK\s+|TRANSACTION\s+)?TO\b)"
#: What ends a transaction or begins another one, as the first statement of a text and as a later one. BEGIN and END
#: are missing in the second: there they may be PL/pgSQL.
_ENDS_FIRST = rf"COMMIT|{_ROLLBACK}|BEGIN|START\s+TRANSACTION|END|ABORT|PREPARE\s+TRANSACTION"
_ENDS_LATER = rf"COMMIT|{_ROLLBACK}"
#: What stays in the session. Of these, PL/pgSQL has only SET after a semicolon.
_CHANGES_SESSION = (
    r"SET(?!\s+(?:LOCAL|CONSTRAINTS|TRANSACTION)\b)|RESET|LISTEN|UNLISTEN|LOAD|PREPARE(?!\s+TRANSACTION\b)|DISCARD"
    r"|CREATE\s+(?:OR\s+REPLACE\s+)?(?:LOCAL\s+|GLOBAL\s+)?TEMP(?:ORARY)?|DECLARE\s.*\sWITH\s+HOLD"
)
_FIRST = re.compile(rf"{_GAP}(?:(?P<ends>{_ENDS_FIRST})|(?P<changes>{_CHANGES_SESSION}))\b", re.IGNORECASE | re.DOTALL)
_LATER = re.compile(rf"{_GAP}(?:(?P<ends>{_ENDS_LATER})|(?P<changes>{_CHANGES_SESSION}))\b", re.IGNORECASE | re.DOTALL)
#: `set_config(name, value, true)` is SET LOCAL.
_LOCAL_CONFIG = re.compile(r"set_config\s*\((?:[^()]|\([^()]*\))*,\s*(?:true|'t(?:rue)?'|'on')\s*\)", re.IGNORECASE)


def effect_of(sql: str) -> Effect:
    """What a text of one or several statements does. Does not look into functions that the text calls."""
    found, at = _FIRST.match(sql), 0
    changes = False
    while True:
        if found is not None:
            if found.lastgroup == "ends":
                return Effect.ends_transaction
            changes = True
        # Semicolons in literals count as well: a COMMIT must not be missed.
        at = sql.find(";", at) + 1
        if not at:
            return Effect.changes_session if changes or _calls_session_function(sql) else Effect.none
        found = _LATER.match(sql, at)


def _calls_session_function(sql: str) -> bool:
    """Does it take an advisory lock of the session, or change a setting for the session?"""
    if "advisory_lock" in sql:  # the ones that end with the transaction are called pg_advisory_xact_lock
        return True
    return "set_config" in sql and "set_config" in _LOCAL_CONFIG.sub("", sql)
