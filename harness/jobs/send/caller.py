"""Run inbox statements in the caller's transaction: SQLAlchemy (synchronous or asynchronous) or Django."""

import asyncio
import inspect
import logging
import sys
from collections.abc import Callable, Coroutine, Generator, Sequence
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

from sqlalchemy import Connection, TextClause
from sqlalchemy.dialects.postgresql.psycopg2 import PGDialect_psycopg2
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.errors import TablesUnusable, UsageError
from harness.core.text import masked
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import explain_setup_error
from harness.jobs.send.unawaited import require_await
from harness.runtime import Runtime
from harness.schema.capabilities import describe_outdated
from harness.schema.revisions import OLDEST_FUNCTION
from harness.store.enqueue import Statement, with_texts
from harness.transaction.notify import hint_after_commit, hint_after_django_commit

log = logging.getLogger("harness")
#: Yields statements, receives their rows, and returns results that have an `is_new` attribute.
type Steps[T] = Generator[Statement, Any, list[T]]
#: Their connections and cursors have an `execute` too, which does not take SQLAlchemy's statements.
_DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pg8000")
_HAS_TABLE = with_texts("SELECT 1 AS found WHERE to_regproc(:name) IS NOT NULL", "name")


def is_django(session: Any) -> bool:
    """Return whether `session` is a Django database connection."""
    return hasattr(session, "in_atomic_block")


def get_vendor(session: Any) -> str:
    """Return the name of a session's or connection's database engine. Raises UsageError for any other object."""
    if is_django(session):
        return str(session.vendor)
    if hasattr(session, "execute") and type(session).__module__.partition(".")[0] not in _DRIVERS:
        return getattr(getattr(_find_engine(session), "dialect", None), "name", "postgresql")
    raise UsageError(
        f"{session!r} cannot execute SQL for the harness. Pass the Session, Connection, AsyncSession or "
        "AsyncConnection of your transaction, or django.db.connection."
    )


def is_async(session: Any) -> bool:
    """Return whether `session` is asynchronous. Raises UsageError unless it is a PostgreSQL session or connection."""
    vendor = get_vendor(session)
    if vendor != "postgresql":
        raise UsageError(
            f"The session uses {vendor}, but the inbox is in PostgreSQL. Pass a session of that database. To run "
            "Django's tests on an embedded PostgreSQL, install the `testing` extra and add this to their "
            "settings, inside the class if they are classes:\n"
            "    from harness.testing import start_django_database\n"
            '    DATABASES = {"default": start_django_database()}'
        )
    return is_awaited(session)


def is_awaited(session: Any) -> bool:
    """Return whether `session` belongs to SQLAlchemy's asyncio API. A subclass may wrap `execute`, as SQLModel does."""
    return any(inspect.iscoroutinefunction(getattr(session, name, None)) for name in ("execute", "run_sync"))


def unscoped(session: Any) -> Any:
    """Return the current session of a scoped session, and any other object unchanged."""
    return session.registry() if hasattr(session, "registry") else session


def run_steps[T](harness: Runtime, session: Any, steps: Steps[T], *, autoflush: bool = True) -> list[T]:
    """Store messages in the transaction of a synchronous session or connection, and wake the relays when it commits."""
    with harness.divert_send(unscoped(session)) as target:
        return execute_steps(harness, target, steps, autoflush=autoflush)


def execute_steps[T](harness: Runtime, session: Any, steps: Steps[T], *, autoflush: bool = True) -> list[T]:
    """Execute `steps` on this very session or connection, even in a test."""
    target = session.connection() if isinstance(session, Session) and not autoflush else session
    try:
        statement = next(steps)
        while True:
            statement = steps.send(execute(harness, target, statement))
    except StopIteration as end:
        results = list(end.value)
    mark_changed(session)
    if results and not harness.has_checked_schema:  # once() has none, and may be in a database without an inbox
        _warn_if_outdated(harness, target)
    if harness.settings.notify and any(result.is_new for result in results):
        channel = harness.store.wake.channel
        service = harness.settings.service
        if isinstance(session, Session):
            hint_after_commit(session, session.connection(), channel, service)
        elif is_django(session):
            hint_after_django_commit(session, channel, service)
    return results


def _warn_if_outdated(harness: Runtime, session: Any) -> None:
    """Say once that the schema is too old. The send stands, because migrations keep the inbox's rows."""
    schema = harness.settings.schema_name
    if not execute(harness, session, Statement(_HAS_TABLE, {"name": f"{schema}.{OLDEST_FUNCTION}"})):
        log.warning("Jobs are stored, but this release's workers cannot run them yet. %s", describe_outdated(schema))
    harness.has_checked_schema = True


def mark_changed(session: Any) -> None:
    """Tell zope.sqlalchemy about a write. It rolls back a transaction in which it saw no ORM change."""
    if (zope := sys.modules.get("zope.sqlalchemy.datamanager")) is None:
        return
    if isinstance(session, Connection):
        transactions = (joined.get_transaction() for joined in list(zope._SESSION_STATE))
        session = next((each.session for each in transactions if each and session in each._connections), None)
    if isinstance(session, Session) and session in zope._SESSION_STATE:
        zope.mark_changed(session)


def run_async[T, R](
    harness: Runtime, session: Any, steps: Steps[T], method: str, pick: Callable[[list[T]], R]
) -> Coroutine[Any, Any, R]:
    """Return a coroutine that executes `steps` on an asynchronous session or connection, for `Harness.<method>`.

    `pick` makes the coroutine's result from that of the steps.
    """
    session = unscoped(session)
    return require_await(session, method, lambda: session.run_sync(lambda sync: pick(run_steps(harness, sync, steps))))


def execute(harness: Runtime, session: Any, statement: Statement) -> Sequence[Any]:
    """Run one statement on a synchronous session, or on a SQLAlchemy or Django connection, and return its rows.

    On a `DirectSql`, the statement shares the round trip of BEGIN, and must return at most one row.
    """
    return (_execute_django if is_django(session) else _execute)(harness, session, statement)


def _execute(harness: Runtime, session: Session | Connection | DirectSql, statement: Statement) -> Sequence[Any]:
    try:
        if isinstance(session, DirectSql):
            row = session.first_row(_pyformat(statement.sql), statement.values)
            return () if row is None else [row]
        result: Any = session.execute(statement.sql, statement.values)
    except DBAPIError as error:
        if f"{harness.settings.schema_name}." in (error.statement or ""):  # otherwise the caller's autoflush failed
            error.hide_parameters = True  # they contain the job's arguments
            url = getattr(_find_engine(session), "url", None)
            _raise_if_unusable(harness, error, url and masked(url.render_as_string(hide_password=True)))
        raise
    return list(result) if result.returns_rows else ()


def _execute_django(harness: Runtime, connection: Any, statement: Statement) -> Sequence[Any]:
    from django.db import Error

    connection.validate_no_broken_transaction()
    # Django's own cursor rejects calls from a coroutine, where .delay() must keep working.
    source = connection.connection if connection.in_atomic_block and asyncio._get_running_loop() else connection
    try:
        with connection.wrap_database_errors, source.cursor() as cursor:
            cursor.execute(_pyformat(statement.sql), statement.values)
            if cursor.description is None:
                return ()
            names = [column.name for column in cursor.description]
            return [SimpleNamespace(**dict(zip(names, row, strict=True))) for row in cursor.fetchall()]
    except Error as error:
        if connection.in_atomic_block:
            connection.set_rollback(True)
        wrapped = DBAPIError(statement.sql.text, None, error.__cause__ or error)
        _raise_if_unusable(harness, wrapped, f"Django's {connection.alias!r} database")
        raise


@lru_cache
def _pyformat(sql: TextClause) -> str:
    return str(sql.compile(dialect=PGDialect_psycopg2()))  # type: ignore[no-untyped-call]


def _raise_if_unusable(harness: Runtime, error: DBAPIError, database: str | None) -> None:
    """Raise TablesUnusable if `error` means that the tables are missing or that the role lacks privileges."""
    location = f"schema {harness.settings.schema_name!r}" + (f" of {database}" if database else "")
    if (problem := explain_setup_error(error, location)) is not None:
        raise TablesUnusable(
            f"{problem}. Nothing was enqueued. If the tables exist, the session belongs to another database: "
            "the relay only reads the one in harness_database_url."
        ) from error


def _find_engine(session: Any) -> Any:
    """Return the engine behind a session or connection, or None if there is no single one."""
    try:
        session = unscoped(session)
        session = getattr(session, "sync_session", session)
        bind = session.get_bind() if hasattr(session, "get_bind") else session
        return getattr(bind, "engine", bind)
    except Exception:  # the application's own `get_bind` may need a mapper, and raise anything without one
        return None
