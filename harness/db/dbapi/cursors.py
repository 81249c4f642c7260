"""Cursors that send each statement through the connection object that owns them."""

import re
from collections.abc import Callable, Iterator
from functools import cache, lru_cache, partial
from string.templatelib import Template
from typing import TYPE_CHECKING, Any, Self

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from harness.db.dbapi import batching
from harness.db.dbapi.drivers import TxStatus, get_status, is_lost, unwrap
from harness.db.errors import READ_ONLY, sqlstate
from harness.db.first_savepoint import FirstSavepoint
from harness.db.guard import TransactionGuard


class CursorOwner:
    """Base class of connections whose statements pass a `TransactionGuard`."""

    guard: TransactionGuard
    #: The server's message when it ended the connection. The driver's exception may not contain it.
    disconnect_reason = ""
    #: The timeouts that its transactions start with, if they are known without a lookup.
    timeouts: Any = None
    #: Whether a call that sends a statement has yet to return, and can only be waiting for the server.
    is_executing = False
    #: Called with the cursor and the SQL after each statement that has succeeded.
    on_reply: Callable[[Any, str], object] | None = None
    #: Set if the application's sessions join this connection, and its driver can send several queries at once.
    first_savepoint: FirstSavepoint | None = None

    if TYPE_CHECKING:  # every subclass has these

        def commit(self) -> None: ...
        def rollback(self) -> None: ...

    @property
    def dbapi(self) -> Any:
        """The DBAPI connection that sends the statements."""
        return self

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        """Check `sql`, then call `execute` to send it."""
        self.check(sql)
        return self.watch(execute)

    def check(self, sql: str) -> None:
        """Pass `sql` to the guard, after telling it whether the transaction is still open."""
        if self.guard.tripwire.is_set and get_status(self.dbapi) == TxStatus.IDLE:
            self.guard.note_rollback()
        self.guard.check(sql)

    def watch(self, execute: Callable[[], Any]) -> Any:
        """Call `execute`, and tell the guard if it fails."""
        self.is_executing = True
        try:
            return self.guard.tripwire.send(execute, self.run) if self.guard.tripwire.may_fire else execute()
        except Exception as error:
            self.guard.note_error(error)
            raise
        finally:
            self.is_executing = False

    def run(self, *statements: str) -> list[Any]:
        """Run statements without parameters, bypassing the guard. Return the rows of the last one."""
        if self.first_savepoint is not None:
            self.first_savepoint.skip()
        return batching.run(self.dbapi, *statements)

    def fetch_first(self, sql: str, parameters: Any) -> Any:
        """Return the first row of `sql`. BEGIN and the tripwire share its round trip. Not for asyncpg."""
        self._prepare(sql)
        statements = [*self.guard.tripwire.take_opening(), sql]
        cursor = self._open_cursor()
        try:
            rows = self.watch(partial(batching.execute, self.dbapi, cursor, statements, parameters))
        finally:
            cursor.close()
        return rows[0] if rows else None

    def _prepare(self, sql: str) -> None:
        self.check(sql)

    def _open_cursor(self) -> Any:
        return batching.open_cursor(self.dbapi)


def fetch_row(
    raw: Any, engine: Engine, get_connection: Callable[[], Connection], sql: str, parameters: dict[str, Any]
) -> Any:
    """Run statements separated by "; " on any driver, and return the first row of the last one, or None."""
    try:
        if isinstance(raw, CursorOwner) and (not engine.dialect.is_async or raw.first_savepoint is not None):
            return raw.fetch_first(sql, parameters)
        cursor = raw.cursor()
        for statement in sql.split("; "):
            if engine.dialect.paramstyle == "numeric_dollar":
                numbered, names = _number_parameters(statement)
                cursor.execute(numbered, tuple(map(parameters.__getitem__, names)))
            else:
                cursor.execute(statement, parameters)
        return cursor.fetchone()
    except engine.dialect.loaded_dbapi.Error as error:
        wrapped = wrap_error(raw, engine, error, sql, parameters)
        if wrapped.connection_invalidated:
            get_connection().invalidate(error)
        raise wrapped from error


@lru_cache(maxsize=256)
def _number_parameters(sql: str) -> tuple[str, tuple[str, ...]]:
    """Return a statement with asyncpg's `$1` in place of each `%(name)s`, and the names in that order."""
    names = tuple(dict.fromkeys(re.findall(r"%\((\w+)\)s", sql)))
    return sql % {name: f"${number}" for number, name in enumerate(names, 1)}, names


def wrap_error(raw: Any, engine: Engine, error: Exception, sql: str | None = None, parameters: Any = None) -> Any:
    """Return the exception that SQLAlchemy would raise for a driver's error."""
    return DBAPIError.instance(
        sql,
        parameters,
        error,
        engine.dialect.loaded_dbapi.Error,
        hide_parameters=engine.hide_parameters,
        connection_invalidated=is_lost(raw) or sqlstate(error) == READ_ONLY,
        dialect=engine.dialect,
    )


def _as_stream(connection: CursorOwner, execute: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a driver's call that runs the application's file or iterator. A slow one is not a silent server."""

    def stream() -> Any:
        connection.is_executing = False
        return execute()

    return stream


def get_text(query: Any, connection: Any) -> str:
    """Return the SQL of a string, bytes, template or composed query."""
    if isinstance(query, str):
        return query
    if isinstance(query, Template):
        return _render(query, unwrap(connection))
    return query.decode(errors="replace") if isinstance(query, bytes) else str(query.as_string(unwrap(connection)))


def _render(template: Template, driver: Any) -> str:
    """Return the SQL that psycopg 3 sends for a template string, with its values as literals."""
    from psycopg import sql

    return sql.as_string(template, driver if hasattr(driver, "adapters") else None)


def describe_call(procname: str, params: Any = None, kparams: Any = None) -> tuple[str, Any]:
    """Return the SQL and parameters that `cursor.callproc()` sends."""
    marks = [f"{name} => %({name})s" for name in params] if isinstance(params, dict) else ["%s"] * len(params or ())
    return f"SELECT * FROM {procname}({', '.join(marks)})", params


@cache
def guard_cursor_class(base: Any) -> Any:
    """Return a guarded subclass of a psycopg2 cursor class. psycopg2's C functions do not accept proxies."""

    class GuardedCursor(base):  # type: ignore[misc]
        connection: Any = None

        def execute(self, query: Any, vars: Any = None) -> Any:
            execute = super().execute if self.name is None else self._execute_named
            result = self.connection.send(sql := get_text(query, self), vars, partial(execute, query, vars))
            if self.connection.on_reply is not None:
                self.connection.on_reply(self, sql)
            return result

        def _execute_named(self, query: Any, vars: Any) -> Any:
            # A named cursor needs psycopg2 to know of the transaction, which the guard may only just have begun.
            if isinstance(driver := super().connection, batching.BatchingConnection):
                driver.leave_autocommit()
            return super().execute(query, vars)

        def executemany(self, query: Any, vars_list: Any) -> Any:
            sql = get_text(query, self)
            result = self.connection.send(sql, None, partial(super().executemany, query, vars_list))
            if self.connection.on_reply is not None:
                self.connection.on_reply(self, sql)
            return result

        def copy_expert(self, sql: Any, *args: Any, **kwargs: Any) -> Any:
            return self._copy(get_text(sql, self), partial(super().copy_expert, sql, *args, **kwargs))

        def copy_from(self, *args: Any, **kwargs: Any) -> Any:
            return self._copy("COPY FROM", partial(super().copy_from, *args, **kwargs))

        def copy_to(self, *args: Any, **kwargs: Any) -> Any:
            return self._copy("COPY TO STDOUT", partial(super().copy_to, *args, **kwargs))

        def _copy(self, sql: str, execute: Callable[[], Any]) -> Any:
            return self.connection.send(sql, None, _as_stream(self.connection, execute))

        def callproc(self, *args: Any, **kwargs: Any) -> Any:
            return self.connection.send(*describe_call(*args, **kwargs), partial(super().callproc, *args, **kwargs))

    return GuardedCursor


class CursorProxy:
    """A guarded cursor of psycopg 3 or of SQLAlchemy's asyncio adapters."""

    #: Whether another proxy wraps this one. Only the outermost knows whose statement it is.
    _is_inner = False

    def __init__(self, cursor: Any, connection: CursorOwner) -> None:
        vars(self).update(_wrapped=cursor, connection=connection)
        if type(cursor) is CursorProxy:
            cursor.__dict__["_is_inner"] = True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __iter__(self) -> Iterator[Any]:
        rows: Iterator[Any] = iter(self._wrapped)
        return self if rows is self._wrapped else rows

    def __next__(self) -> Any:
        return next(self._wrapped)

    def __repr__(self) -> str:
        return repr(self._wrapped)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._wrapped.close()

    def _send(self, method: str, query: Any, *args: Any, **kwargs: Any) -> Any:
        execute: Callable[[], Any] = partial(getattr(self._wrapped, method), query, *args, **kwargs)
        if method == "executemany" and not (args and isinstance(args[0], list | tuple)):
            execute = _as_stream(self.connection, execute)
        sql = get_text(query, self.connection)
        result = self.connection.send(sql, args[0] if args else kwargs.get("params"), execute)
        if self.connection.on_reply is not None and method in ("execute", "executemany"):
            self.connection.on_reply(self._wrapped, sql)
        return result

    def execute(self, query: Any, *args: Any, **kwargs: Any) -> Self:
        self._send("execute", query, *args, **kwargs)
        # The harness's own statements are written for both drivers.
        if not (self._is_inner or self.connection.guard.active):
            batching.skip_to_last_result(self._wrapped)
        return self

    def set_result(self, index: int) -> Self:
        self._wrapped.set_result(index)
        return self

    def results(self) -> Iterator[Self]:
        return (self for _ in self._wrapped.results())

    def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
        return self._send("executemany", query, *args, **kwargs)

    def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._send("copy", statement, *args, **kwargs)

    def stream(self, query: Any, *args: Any, **kwargs: Any) -> Any:
        return self._send("stream", query, *args, **kwargs)
