"""A connection of the application's asyncio driver that synchronous code and any event loop can use.

Async jobs must be tested on their own driver, because asyncpg rejects queries that psycopg2 accepts. A transaction
cannot span two drivers, so the test, its `def` jobs and the harness use that connection too. As they would otherwise be
on psycopg2, it binds their parameters.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from psycopg2.extensions import cursor as PgCursor
from sqlalchemy import Dialect, Engine
from sqlalchemy.pool import NullPool
from sqlalchemy.util.concurrency import await_only, greenlet_spawn

from harness.db.database import OWN_ISOLATION, Database
from harness.db.dbapi.drivers import is_asyncpg

#: The methods of a DBAPI connection or cursor that may wait for the server.
_WAITING = ("execute", "executemany", "fetchone", "fetchmany", "fetchall", "commit", "rollback", "close", "terminate")
_SYNTAX_ERROR = "42601"

#: Calls a function in a greenlet of the connection's event loop, and blocks until it has returned.
Call = Callable[..., Any]


@contextmanager
def open_blocking_engine(theirs: Engine, own: Database) -> Iterator[Engine]:
    """Provide a synchronous engine with one connection of the asyncio engine `theirs`. Its event loop has a thread."""
    with ExitStack() as stack:
        loop = stack.enter_context(closing(asyncio.new_event_loop()))
        thread = threading.Thread(target=loop.run_forever, name="harness-test-driver", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)

        def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return asyncio.run_coroutine_threadsafe(greenlet_spawn(function, *args, **kwargs), loop).result()

        pooled = call(type(theirs.pool).recreate(theirs.pool).connect)
        stack.callback(call, pooled.invalidate)
        raw = pooled.dbapi_connection
        if raw.autocommit:
            call(theirs.dialect.set_isolation_level, raw, OWN_ISOLATION)
        dialect = copy(theirs.dialect)
        vars(dialect).pop("dispatch", None)  # the application's listeners belong to its own engine
        quoter = None
        if is_asyncpg(raw):
            quoter = PgCursor(stack.enter_context(closing(own.open_unpooled())))
            _compile_like(dialect, own.engine.dialect)
        blocking: Any = BlockingConnection(raw, call, quoter)
        yield Engine(NullPool(lambda: blocking, dialect=dialect), dialect, theirs.url)


def _compile_like(dialect: Dialect, psycopg2: Any) -> None:
    """Have a copy of asyncpg's dialect produce the statements and parameters of psycopg2's."""
    for name in ("paramstyle", "positional", "colspecs", "identifier_preparer"):
        setattr(dialect, name, getattr(psycopg2, name))
    vars(dialect).update(_type_memos=WeakKeyDictionary(), do_execute=_execute, do_executemany=_execute_many)


class _Positional(tuple[Any, ...]):
    """The values for psycopg2's `%s`. Any other tuple is for asyncpg's `$1`."""


def _execute(cursor: Any, statement: str, parameters: Any, context: object = None) -> None:
    cursor.execute(statement, parameters if isinstance(parameters, Mapping) else _Positional(parameters))


def _execute_many(cursor: Any, statement: str, rows: Any, context: Any) -> None:
    context._rowcount = 0
    for parameters in rows:
        _execute(cursor, statement, parameters)
        context._rowcount += cursor.rowcount


class _Blocking:
    """A proxy for an object of SQLAlchemy's asyncio adapter. With asyncpg, `quoter` binds psycopg2's parameters."""

    _wrapped: Any
    _call: Call
    _quoter: Any

    def __init__(self, wrapped: Any, call: Call, quoter: PgCursor | None) -> None:
        vars(self).update(_wrapped=wrapped, _call=call, _quoter=quoter)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._wrapped, name)
        return partial(self._call, value) if name in _WAITING else value

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)


class BlockingConnection(_Blocking):
    """A DBAPI connection whose calls run on its own event loop while the caller blocks."""

    def cursor(self, *args: Any, **kwargs: Any) -> _BlockingCursor:
        return _BlockingCursor(self._call(self._wrapped.cursor, *args, **kwargs), self._call, self._quoter)


class _BlockingCursor(_Blocking):
    def execute(self, sql: str, parameters: Any = None, **options: Any) -> None:
        if self._quoter is not None and isinstance(parameters, Mapping | _Positional):
            self._call(_run_script, self._wrapped, self._bind(sql, parameters))
        else:
            self._call(self._wrapped.execute, sql, parameters, **options)

    def _bind(self, sql: str, parameters: Any) -> str:
        return str(self._quoter.mogrify(sql, parameters).decode()) if parameters else sql.replace("%%", "%")


def _run_script(cursor: Any, sql: str) -> None:
    """Run SQL without parameters on asyncpg, which cannot prepare several statements and returns no rows for them."""
    if ";" not in sql.rstrip("; \n") or _can_prepare(cursor, sql):
        cursor.execute(sql)
        return
    try:
        await_only(cursor._connection.execute(sql))
    except Exception as error:
        cursor._handle_exception(error)


def _can_prepare(cursor: Any, sql: str) -> bool:
    cursor.execute("SAVEPOINT harness_prepare")
    try:
        await_only(cursor._connection.prepare(sql))
    except Exception as error:
        return getattr(error, "sqlstate", None) != _SYNTAX_ERROR
    finally:
        cursor.execute("ROLLBACK TO harness_prepare")
        cursor.execute("RELEASE harness_prepare")
    return True
