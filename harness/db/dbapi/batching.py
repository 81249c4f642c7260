"""Send several of the harness's statements in one round trip, including BEGIN and COMMIT."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from psycopg2 import ProgrammingError
from psycopg2.extensions import STATUS_READY
from psycopg2.extensions import connection as PgConnection
from psycopg2.extensions import cursor as PgCursor
from sqlalchemy import AdaptedConnection
from sqlalchemy.util import await_only

from harness.db.dbapi.drivers import TxStatus, commit_asyncpg, get_status, is_asyncpg, strip_proxies, unwrap

_AUTOCOMMIT: Any = vars(PgConnection)["autocommit"]


class BatchingConnection(PgConnection):
    """A psycopg2 connection whose transaction may begin with a BEGIN in the text of its first statement.

    psycopg2 does not know about such a transaction and stays in autocommit mode, where its `commit()` and `rollback()`
    do nothing. This class hides that. In any other transaction it behaves like its base class.
    """

    __module__ = PgConnection.__module__  # tracers name the spans of commits after it
    _began_in_text = False

    def allow_begin_in_text(self) -> bool:
        """Keep psycopg2 from sending BEGIN, unless that has to carry options. No transaction may be open."""
        if self._began_in_text or self.status != STATUS_READY:
            self._hand_back()
            PgConnection.rollback(self)  # psycopg2 has missed a COMMIT that a listener sent as SQL
        if not _AUTOCOMMIT.__get__(self) and (self.isolation_level, self.readonly, self.deferrable) == (
            None,
            None,
            None,
        ):
            _AUTOCOMMIT.__set__(self, True)
            self._began_in_text = True
        return self._began_in_text

    @property
    def accepts_commit_in_text(self) -> bool:
        """Whether psycopg2 is unaware of the open transaction, so that it will not send a COMMIT of its own."""
        return self._began_in_text and self.status == STATUS_READY and bool(_AUTOCOMMIT.__get__(self))

    @property
    def autocommit(self) -> bool:
        return not self._began_in_text and bool(_AUTOCOMMIT.__get__(self))

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        self._require_idle()
        _AUTOCOMMIT.__set__(self, value)

    def set_session(self, *args: Any, **kwargs: Any) -> None:
        self._require_idle()
        super().set_session(*args, **kwargs)

    def set_isolation_level(self, level: Any) -> None:
        BatchingConnection.rollback(self)  # as psycopg2 does
        super().set_isolation_level(level)

    def cursor(self, name: Any = None, *args: Any, **kwargs: Any) -> Any:
        if name is not None:
            self.leave_autocommit()  # required for named cursors; the second BEGIN changes nothing
        return super().cursor(name, *args, **kwargs)

    def lobject(self, *args: Any, **kwargs: Any) -> Any:
        self.leave_autocommit()
        return super().lobject(*args, **kwargs)

    def commit(self) -> None:
        self.end("COMMIT")

    def rollback(self) -> None:
        if self._began_in_text:
            self.end("ROLLBACK")
        else:
            PgConnection.rollback(self)

    def end(self, statement: str) -> None:
        """End the transaction with COMMIT or ROLLBACK, however it began."""
        try:
            (PgConnection.commit if statement == "COMMIT" else PgConnection.rollback)(self)
            if self._began_in_text and self.get_transaction_status() != TxStatus.IDLE:
                _AUTOCOMMIT.__set__(self, True)
                PgCursor(self).execute(statement)
        finally:
            self._hand_back()

    def _require_idle(self) -> None:
        if self._began_in_text and get_status(self) not in (TxStatus.IDLE, TxStatus.LOST):
            raise ProgrammingError("set_session cannot be used inside a transaction")
        self._hand_back()

    def leave_autocommit(self) -> None:
        """Have psycopg2 send a BEGIN of its own before the next statement, which changes nothing on the server."""
        if self._began_in_text and not self.closed and _AUTOCOMMIT.__get__(self):
            _AUTOCOMMIT.__set__(self, False)

    def _hand_back(self) -> None:
        if self._began_in_text:
            self.leave_autocommit()
            self._began_in_text = False


def is_psycopg(raw: Any) -> bool:
    """Return whether `raw` is a synchronous connection of psycopg 3."""
    return hasattr(raw, "pgconn") and not hasattr(raw, "driver_connection")


def is_async_adapter(raw: Any) -> bool:
    """Return whether `raw` is SQLAlchemy's adapter of asyncpg or of psycopg 3's asynchronous connection."""
    return isinstance(raw, AdaptedConnection)


def open_cursor(raw: Any) -> Any:
    """Return a cursor on a DBAPI connection that bypasses the guard and the application's cursor and row factories."""
    if isinstance(raw, PgConnection):
        return PgCursor(strip_proxies(raw))
    if is_psycopg(raw):
        from psycopg import ClientCursor, rows

        return ClientCursor(strip_proxies(raw), row_factory=rows.tuple_row)
    return raw.cursor()


def skip_to_last_result(cursor: Any) -> None:
    """Move a cursor to the result of its last statement. psycopg 3 begins with that of the first."""
    while hasattr(cursor, "pgresult") and cursor.nextset():
        pass


def execute(raw: Any, cursor: Any, statements: Sequence[str], parameters: Any = None) -> list[Any]:
    """Run statements in a transaction on a DBAPI connection, and return the rows of the last one."""
    if isinstance(raw, BatchingConnection):
        begins = not raw.closed and raw.get_transaction_status() == TxStatus.IDLE and raw.allow_begin_in_text()
        cursor.execute("; ".join(["BEGIN", *statements] if begins else statements), parameters)
    elif is_asyncpg(raw):  # which prepares every statement
        for statement in statements:
            cursor.execute(statement)
    elif is_async_adapter(raw):
        return await_only(_execute_async(strip_proxies(unwrap(raw)), statements, parameters))
    elif is_psycopg(raw):
        with _prepending_begin(raw, statements) as sql:
            cursor.execute(sql, parameters)
        while cursor.nextset():
            pass
    else:
        cursor.execute("; ".join(statements), parameters)
    return list(cursor.fetchall()) if cursor.description else []


async def _execute_async(driver: Any, statements: Sequence[str], parameters: Any) -> list[Any]:
    """Use psycopg's own cursor, because SQLAlchemy's keeps only the first result."""
    from psycopg import AsyncClientCursor, rows

    async with AsyncClientCursor(driver, row_factory=rows.tuple_row) as cursor:
        with _prepending_begin(driver, statements) as sql:
            await cursor.execute(sql, parameters)
        while cursor.nextset():
            pass
        return await cursor.fetchall() if cursor.description else []


@contextmanager
def _prepending_begin(driver: Any, statements: Sequence[str]) -> Iterator[str]:
    """Yield the SQL for a connection of psycopg 3. It includes the BEGIN that is due, unless that needs options."""
    has_options = (driver.isolation_level, driver.read_only, driver.deferrable) != (None, None, None)
    if get_status(driver) != TxStatus.IDLE or driver.autocommit or has_options:
        yield "; ".join(statements)
        return
    driver._autocommit = True  # the public attribute cannot be set back inside a transaction
    try:
        yield "; ".join(["BEGIN", *statements])
    finally:
        driver._autocommit = False


def run(raw: Any, *statements: str) -> list[Any]:
    """Like `execute`, for statements without parameters."""
    cursor = open_cursor(raw)
    try:
        return execute(raw, cursor, statements)
    finally:
        cursor.close()


def run_unprepared(raw: Any, *statements: str) -> None:
    """Run statements without parameters or rows on an asyncio adapter, in one round trip.

    The adapter of asyncpg would prepare each, which takes a round trip and a place in the application's cache. It would
    also begin a transaction, which this does not.
    """
    sql = "; ".join(statements)
    if not is_asyncpg(raw):
        from psycopg import AsyncClientCursor

        await_only(AsyncClientCursor(strip_proxies(unwrap(raw))).execute(sql))
        return

    async def send() -> None:
        async with raw._execute_mutex:
            try:
                await unwrap(raw).execute(sql)
            except Exception as error:
                raw._handle_exception(error)

    await_only(send())


def accepts_commit_in_text(raw: Any) -> bool:
    """Return whether the driver copes with a COMMIT that is sent as SQL."""
    return raw.accepts_commit_in_text if isinstance(raw, BatchingConnection) else is_psycopg(raw)


def commit(raw: Any, before: Sequence[str]) -> None:
    """Commit after the statements `before`, unless one of them fails."""
    if before and is_asyncpg(raw):
        commit_asyncpg(raw, "; ".join(before))
        return
    if before and isinstance(raw, AdaptedConnection):
        run_unprepared(raw, *before, "COMMIT")
    elif before:
        run(raw, *before, *(["COMMIT"] if accepts_commit_in_text(raw) else []))
    raw.commit()
