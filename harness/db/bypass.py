"""Detect a handler's SQLAlchemy and Django statements that bypass its job's transaction."""

import sys
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import cache, partial
from typing import Any

from sqlalchemy import Dialect, Pool, event
from sqlalchemy.orm import Session, SessionTransaction

from harness.db.cursors import DRIVER_CALL, CursorOwner, get_text
from harness.db.drivers import unwrap
from harness.db.guard import ISOLATION
from harness.db.other_connection import OtherConnection
from harness.db.session import StoreSession, WorkSession
from harness.db.statements import inspect_sql
from harness.db.transaction import CURRENT, JobTransaction

_SQLALCHEMY = "another SQLAlchemy connection"
#: The methods of a Django cursor that do not pass through its execute wrappers, and what stands for their SQL.
_CURSOR_METHODS = {"callproc": DRIVER_CALL, "copy_from": "COPY FROM", "copy_expert": None, "copy": None}
#: A statement is being sent by `_check_sqlalchemy` itself.
_forwarding: ContextVar[bool] = ContextVar("harness_forwarding", default=False)


def watch_for_bypass() -> None:
    """Install the listeners for this thread. They do nothing outside a handler."""
    _watch_sqlalchemy()
    django = sys.modules.get("django.db")
    if django is not None and sys.modules["django.conf"].settings.configured:
        _watch_new_django_connections()
        for connection in django.connections.all(initialized_only=True):
            _watch_django(connection)


@cache
def _watch_sqlalchemy() -> None:
    # Dialect events, because any listener on `Engine` slows down every connection of the application.
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        event.listen(Dialect, name, partial(_check_sqlalchemy, name), insert=True)
    event.listen(Pool, "checkout", _watch_commit)
    event.listen(Session, "after_transaction_create", _note_session)
    event.listen(Session, "after_commit", _note_commit)


@cache
def _watch_new_django_connections() -> None:
    from django.db.backends.signals import connection_created

    connection_created.connect(_watch_django)


def _watch_django(connection: Any, **_: Any) -> None:
    if _check_django not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _check_django)  # execute_wrapper() removes the last one
        for name in ("make_cursor", "make_debug_cursor"):
            vars(connection)[name] = partial(_make_django_cursor, connection, getattr(connection, name))


def _get_running() -> JobTransaction | None:
    transaction = CURRENT.get()
    if transaction is None or ((fork := transaction.inspector.fork) is not None and fork.is_over):
        return None
    return transaction if transaction.guard.active else None


def _note_session(session: Session, _: SessionTransaction) -> None:
    transaction = _get_running()
    if transaction and transaction.is_joinable and not isinstance(session, WorkSession | StoreSession):
        transaction.note_session(session)


def _note_commit(session: Session) -> None:
    if transaction := _get_running():
        transaction.uncommitted.discard(session)


def _check_sqlalchemy(method: str, cursor: Any, sql: str, *rest: Any) -> bool | None:
    """Check a statement of SQLAlchemy. Return True if it has been sent here."""
    if (context := rest[-1]) is None or _forwarding.get():
        return None
    transaction, connection = _get_running(), context.root_connection
    if transaction is not None and connection is transaction._connection:
        return None
    pooled = connection.connection
    raw = pooled.dbapi_connection
    if transaction is not None and unwrap(raw) is unwrap(transaction.raw):
        if (level := connection.get_execution_options().get("isolation_level")) not in (None, transaction.isolation):
            transaction.reject(f"asked for isolation_level={level!r}. {ISOLATION}", fatal=True)
        return None
    if transaction is None or connection.engine is transaction.database.engine:
        getattr(pooled, "__dict__", {}).pop("commit", None)  # its writes are intended
        if transaction is None and not isinstance(raw, CursorOwner):
            _check_thread(sql, None)
        return None
    other = OtherConnection(transaction, raw, _SQLALCHEMY, is_postgres=context.dialect.name == "postgresql")
    other.send(sql, partial(_forward, context.dialect, method, cursor, sql, *rest))
    return True


def _forward(dialect: Dialect, method: str, *arguments: Any) -> None:
    """Send a statement as SQLAlchemy would, after the other listeners have had their turn."""
    token = _forwarding.set(True)
    try:
        if not any(listener(*arguments) for listener in getattr(dialect.dispatch, method)):
            getattr(dialect, method)(*arguments)
    finally:
        _forwarding.reset(token)


def _watch_commit(raw: Any, record: Any, pooled: Any) -> None:
    """Check another pool's connection before it commits, because SQLAlchemy does not see its raw cursors."""
    transaction = _get_running()
    if transaction is None or isinstance(raw, CursorOwner) or pooled._pool is transaction.database.engine.pool:
        return
    if type(unwrap(raw)).__module__.startswith(("psycopg", "asyncpg", "harness.")):
        vars(pooled)["commit"] = partial(_commit, transaction, raw)


def _commit(transaction: JobTransaction, raw: Any) -> None:
    if _get_running() is transaction:
        OtherConnection(transaction, raw, _SQLALCHEMY).check_commit()
    raw.commit()


def _check_django(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    return _send_django(context["connection"], sql, partial(execute, sql, params, many, context))


def _send_django(connection: Any, sql: Any, execute: Callable[[], Any]) -> Any:
    transaction = _get_running()
    if transaction is None:
        _check_thread(sql, connection.connection)
    if transaction is None or connection.connection is unwrap(transaction.raw):
        return execute()
    mirror = connection.settings_dict.get("TEST", {}).get("MIRROR")
    other = OtherConnection(
        transaction,
        connection.connection,
        f"Django's {connection.alias!r} connection"
        + (" in a forked process" if transaction.inspector.is_inherited else ""),
        is_postgres=connection.vendor == "postgresql",
        is_replica=mirror is not None and mirror == transaction.django_alias,
    )
    with connection.wrap_database_errors:
        return other.send(get_text(sql, connection.connection), execute)


def _make_django_cursor(connection: Any, make: Callable[[Any], Any], cursor: Any) -> Any:
    wrapped, transaction = make(cursor), _get_running()
    if transaction is not None and connection.connection is not unwrap(transaction.raw):
        for name, sql in _CURSOR_METHODS.items():
            if hasattr(cursor, name):
                vars(wrapped)[name] = partial(_call_django_cursor, connection, getattr(wrapped, name), sql)
    return wrapped


def _call_django_cursor(connection: Any, method: Callable[..., Any], sql: str | None, *args: Any, **kwargs: Any) -> Any:
    query = sql or next(iter(args), None) or kwargs.get("sql") or kwargs.get("statement") or ""
    return _send_django(connection, query, partial(method, *args, **kwargs))


def _check_thread(query: Any, connection: Any) -> None:
    """Log a write from another thread. It does not fail the job, because the thread may be unrelated to it."""
    transaction = JobTransaction.in_main_thread
    if transaction is None or not transaction.is_joinable or CURRENT in copy_context():
        return
    if inspect_sql(get_text(query, connection)).writes:
        transaction.report(
            "wrote from another thread, outside the job's transaction, so a retry would repeat the write. Write in the "
            "handler's thread, use job.outside_transaction() in the other one, or pass atomic=False.",
            fatal=False,
        )
