"""Pass the PostgreSQL statements and commits of Django and SQLAlchemy to the call of the handler under test.

The wrappers lie below the libraries' listeners and the job's own checks, which therefore see the real statement.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NoReturn
from weakref import WeakSet

from sqlalchemy import Dialect
from sqlalchemy.dialects.postgresql.asyncpg import PGDialect_asyncpg
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.dialects.postgresql.psycopg2 import PGDialect_psycopg2
from sqlalchemy.sql.expression import ReleaseSavepointClause, RollbackToSavepointClause, SavepointClause

from harness.db.database import Database
from harness.db.dbapi.batching import open_cursor
from harness.db.dbapi.cursors import CursorOwner
from harness.db.dbapi.drivers import is_asyncpg
from harness.testing.patching import wrap
from harness.testing.rehearsal.calls import RehearsedCall

_ERROR = "DO $$ BEGIN RAISE EXCEPTION 'the rehearsal has injected this error' USING ERRCODE = 'P0001'; END $$"
#: Stands for the command tag of `executemany()`, which not every driver keeps.
_MANY = "MANY"
_SAVEPOINTS = (SavepointClause, ReleaseSavepointClause, RollbackToSavepointClause)
#: Each of the harness's own engines has a dialect object of its own.
_own_dialects: WeakSet[Dialect] = WeakSet()
#: Whether SQLAlchemy is querying the server's version and settings for a new engine.
_INITIALIZING: ContextVar[bool] = ContextVar("harness_rehearsal_initializing", default=False)
#: Whether the application is inside `harness.database.begin()`. The harness's own transactions have names.
_UNNAMED: ContextVar[bool] = ContextVar("harness_rehearsal_unnamed", default=False)
#: The command tag of asyncpg's last statement, which SQLAlchemy reads but does not keep.
_ASYNCPG_TAG: ContextVar[str] = ContextVar("harness_rehearsal_tag", default="")


def note_own_engines() -> None:
    """Remember the harness's own engines, whose transactions get no faults. Call this before the app is imported."""

    def create(initialize: Callable[..., None], database: Database, /, *args: Any, **kwargs: Any) -> None:
        initialize(database, *args, **kwargs)
        _own_dialects.add(dialect := database.engine.dialect)
        wrap(dialect, "do_commit", lambda commit, pooled: _commit(lambda *_: commit(pooled), dialect, pooled))

    wrap(Database, "__init__", create)
    for name in ("begin", "begin_directly", "autocommit"):
        wrap(Database, name, _begin)


@contextmanager
def _begin(begin: Callable[..., Any], database: Database, name: str = "", *args: Any, **options: Any) -> Iterator[Any]:
    with _UNNAMED.set(not name), begin(database, name, *args, **options) as session:
        yield session


def watch_statements() -> None:
    """Wrap the libraries that the application has imported."""
    for dialect in (PGDialect_psycopg2, PGDialect_psycopg, PGDialect_asyncpg):
        wrap(dialect, "initialize", _initialize)
        wrap(dialect, "do_execute", partial(_execute, False))
        wrap(dialect, "do_executemany", partial(_execute, True))
        wrap(dialect, "do_execute_no_params", _execute_without_parameters)
        wrap(dialect, "do_commit", _commit)
    if "django.db" in sys.modules:
        from django.db.backends.base.base import BaseDatabaseWrapper
        from django.db.backends.utils import CursorWrapper

        wrap(CursorWrapper, "_execute", partial(_execute_django, False))
        wrap(CursorWrapper, "_executemany", partial(_execute_django, True))
        wrap(BaseDatabaseWrapper, "_commit", _commit_django)


def _raise_error(raw: Any) -> NoReturn:
    with closing(open_cursor(raw)) as cursor:  # the statement's own cursor may be a named one
        cursor.execute(_ERROR)
    raise AssertionError("unreachable: PostgreSQL has raised an error")


def _fail_commit(raw: Any) -> NoReturn:
    try:
        _raise_error(raw)
    finally:
        raw.rollback()  # a COMMIT that fails ends its transaction


# SQLAlchemy


@dataclass(frozen=True, slots=True)
class _SqlalchemyStatement:
    send: Callable[[], Any]
    raw: Any
    cursor: Any
    sql: str
    parameters: Any
    is_many: bool

    def fail(self) -> NoReturn:
        if isinstance(self.raw, CursorOwner):
            self.raw.send(self.sql, None if self.is_many else self.parameters, partial(_raise_error, self.raw.dbapi))
        _raise_error(self.raw)

    def get_tag(self) -> str:
        if self.is_many:
            return _MANY
        if is_asyncpg(self.raw):
            return _ASYNCPG_TAG.get()
        return getattr(self.cursor, "_cursor", self.cursor).statusmessage or ""  # an asyncio adapter has `_cursor`


def _initialize(initialize: Callable[..., None], /, *args: Any) -> None:
    with _INITIALIZING.set(True):
        initialize(*args)


def _execute(
    is_many: bool,
    execute: Callable[..., Any],
    dialect: Dialect,
    cursor: Any,
    sql: str,
    parameters: Any,
    context: Any = None,
) -> Any:
    return _send(partial(execute, dialect, cursor, sql, parameters, context), cursor, sql, parameters, context, is_many)


def _execute_without_parameters(
    execute: Callable[..., Any], dialect: Dialect, cursor: Any, sql: str, context: Any = None
) -> Any:
    return _send(partial(execute, dialect, cursor, sql, context), cursor, sql, None, context, False)


def _send(send: Callable[[], Any], cursor: Any, sql: str, parameters: Any, context: Any, is_many: bool) -> Any:
    call = RehearsedCall.find()
    if call is None or context is None or _INITIALIZING.get():
        return send()
    raw = context.root_connection.connection.dbapi_connection
    is_handlers = call.is_using(raw) or _is_independent(context.dialect, raw)
    if not is_handlers or isinstance(getattr(context.compiled, "statement", None), _SAVEPOINTS):
        return send()
    if is_asyncpg(raw):
        _watch_asyncpg()
        _ASYNCPG_TAG.set("")
    return call.send(_SqlalchemyStatement(send, raw, cursor, sql, parameters, is_many))


def _commit(commit: Callable[..., None], dialect: Dialect, pooled: Any) -> None:
    call = RehearsedCall.find()
    raw = getattr(pooled, "dbapi_connection", pooled)
    if call is None or not _is_independent(dialect, raw):
        commit(dialect, pooled)
        return
    with call.committing(raw, partial(_fail_commit, raw)):
        commit(dialect, pooled)


def _is_independent(dialect: Dialect, raw: Any) -> bool:
    """Return whether a connection is the application's, and commits for itself."""
    return _UNNAMED.get() if dialect in _own_dialects else not isinstance(raw, CursorOwner)


@cache
def _watch_asyncpg() -> None:
    def read_tag(read: Callable[[Any], str | None], statement: Any) -> str | None:
        tag = read(statement)
        _ASYNCPG_TAG.set(tag or "")
        return tag

    wrap(sys.modules["asyncpg.prepared_stmt"].PreparedStatement, "get_statusmsg", read_tag)


# Django


@dataclass(frozen=True, slots=True)
class _DjangoStatement:
    send: Callable[[], Any]
    wrapper: Any
    sql: str
    is_many: bool

    @property
    def raw(self) -> Any:
        return self.wrapper.cursor.connection

    def fail(self) -> NoReturn:
        self.wrapper.db.validate_no_broken_transaction()
        with self.wrapper.db.wrap_database_errors:
            _raise_error(self.raw)

    def get_tag(self) -> str:
        return _MANY if self.is_many else self.wrapper.cursor.statusmessage or ""


def _execute_django(is_many: bool, execute: Callable[..., Any], wrapper: Any, /, *args: Any) -> Any:
    call = RehearsedCall.find()
    if call is None or wrapper.db.vendor != "postgresql":
        return execute(wrapper, *args)
    return call.send(_DjangoStatement(partial(execute, wrapper, *args), wrapper, str(args[0]), is_many))


def _commit_django(commit: Callable[[Any], Any], connection: Any) -> Any:
    call = RehearsedCall.find()
    if call is None or connection.vendor != "postgresql" or connection.connection is None:
        return commit(connection)
    raw = connection.connection
    with connection.wrap_database_errors, call.committing(raw, partial(_fail_commit, raw)):
        return commit(connection)
