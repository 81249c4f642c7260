"""Detect a handler's SQLAlchemy and Django statements that bypass its job's transaction."""

import sys
from collections.abc import Callable
from contextvars import copy_context
from functools import cache
from typing import Any

from sqlalchemy import Dialect, event
from sqlalchemy.orm import Session, SessionTransaction

from harness.db.cursors import CursorOwner, get_text
from harness.db.drivers import unwrap
from harness.db.session import StoreSession, WorkSession
from harness.db.statements import inspect_sql
from harness.db.transaction import CURRENT, JobTransaction

_LOCAL_HOSTS = ("", "localhost", "127.0.0.1", "::1")
Address = tuple[str, str, str]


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
        event.listen(Dialect, name, _check_sqlalchemy, insert=True)
    event.listen(Session, "after_transaction_create", _note_session)
    event.listen(Session, "after_commit", _note_commit)


@cache
def _watch_new_django_connections() -> None:
    from django.db.backends.signals import connection_created

    connection_created.connect(_watch_django)


def _watch_django(connection: Any, **_: Any) -> None:
    if _check_django not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _check_django)  # execute_wrapper() removes the last one


def _get_running() -> JobTransaction | None:
    transaction = CURRENT.get()
    return transaction if transaction is not None and transaction.guard.active else None


def _note_session(session: Session, _: SessionTransaction) -> None:
    if not isinstance(session, WorkSession | StoreSession) and (transaction := _get_running()):
        transaction.note_session(session)


def _note_commit(session: Session) -> None:
    if transaction := _get_running():
        transaction.uncommitted.discard(session)


def _check_sqlalchemy(cursor: Any, sql: str, *rest: Any) -> None:
    if (context := rest[-1]) is None:
        return
    transaction, connection = _get_running(), context.root_connection
    if transaction is None and not isinstance(connection.connection.dbapi_connection, CursorOwner):
        _check_thread(sql, None)
    if transaction is None or connection is transaction._connection:
        return
    if unwrap(connection.connection.dbapi_connection) is not unwrap(transaction.raw):
        url = connection.engine.url
        if connection.engine is not transaction.database.engine:
            _check(transaction, sql, _get_address(url.host, url.port, url.database), "another SQLAlchemy connection")
    elif (level := connection.get_execution_options().get("isolation_level")) not in (None, transaction.isolation):
        problem = f"asked for isolation_level={level!r} inside the job's transaction. Use job.outside_transaction()."
        transaction.reject(problem, fatal=True)


def _check_django(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    transaction, connection = _get_running(), context["connection"]
    if transaction is None:
        _check_thread(sql, connection.connection)
    elif connection.connection is not unwrap(transaction.raw):
        text, name = get_text(sql, connection.connection), f"Django's {connection.alias!r} connection"
        mirror = connection.settings_dict.get("TEST", {}).get("MIRROR")
        is_replica = mirror is not None and mirror == transaction.django_alias
        _check(transaction, text, _get_django_address(connection), name, is_replica)
    return execute(sql, params, many, context)


def _check_thread(query: Any, connection: Any) -> None:
    """Log a write from another thread. It does not fail the job, because the thread may be unrelated to it."""
    transaction = JobTransaction.in_main_thread
    if transaction is None or not transaction.guard.active or CURRENT in copy_context():
        return
    if inspect_sql(get_text(query, connection)).writes:
        transaction.report(
            "wrote from another thread, outside the job's transaction, so a retry would repeat the write. Write in the "
            "handler's thread, or use job.outside_transaction() in the other one.",
            fatal=False,
        )


def _check(transaction: JobTransaction, sql: str, address: Address, name: str, is_replica: bool = False) -> None:
    url = transaction.database.url
    own = _get_address(url.host, url.port, url.database)
    if transaction.django_alias is not None:
        own = _get_django_address(sys.modules["django.db"].connections[transaction.django_alias])
    fatal, traits = transaction.strict and (address == own or is_replica), inspect_sql(sql)
    if traits.releases_lock and transaction.guard.on_unlock is not None:
        transaction.guard.on_unlock()
    elif traits.writes:
        transaction.reject(
            f"wrote through {name}, outside the job's transaction, so a retry would repeat the write. Use the "
            'connection given as Harness(app, sessions=...) or database="django" (an asyncio engine needs an async def '
            "job), or mark the write as intended with job.outside_transaction().",
            fatal=fatal,
        )
    elif transaction.guard.wrote and (fatal or address[2] == own[2]) and " from " in " ".join(sql.lower().split()):
        transaction.reject(
            f"read through {name} after writing. That connection cannot see the job's uncommitted writes. Read through "
            "the job's connection, or accept stale data with job.outside_transaction().",
            fatal=fatal,
        )


def _get_django_address(connection: Any) -> Address:
    return _get_address(*(connection.settings_dict[key] for key in ("HOST", "PORT", "NAME")))


def _get_address(host: str | None, port: object, name: object) -> Address:
    return "" if not host or host in _LOCAL_HOSTS or host.startswith("/") else host, str(port or 5432), str(name)
