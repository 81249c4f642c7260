"""Connect the test helpers to the application's own database layer: Django or `sessions=`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool

from harness.app import Harness
from harness.core.errors import UsageError
from harness.db.database import Database
from harness.dev.environment import has_database
from harness.jobs.transactions import is_async
from harness.store.django_tests import is_testing
from harness.testing.sent import attribute
from harness.transaction.proxy import SavepointProxy


def uses_django(harness: Harness) -> bool:
    """Return whether jobs run on a Django connection."""
    return has_database(harness) and harness.settings.database is not None


def django_connection(harness: Harness) -> Any:
    """Return the connection of the running Django test. Raises UsageError outside a test's transaction."""
    if not (uses_django(harness) or is_testing()):
        raise UsageError("Outside a Django test, pass the test's session: Jobs(app, session).")
    from django.apps import apps
    from django.db import connections

    connection = connections[harness.settings.django_alias or "default"]
    if not connection.in_atomic_block:
        raise UsageError("Jobs needs a test that runs in a transaction: use TestCase, not TransactionTestCase.")
    if not apps.is_installed("harness.contrib.django"):
        harness.database.engine.connect().close()  # creates the tables in the test database
    return connection


def create_session(harness: Harness, connection: Connection) -> Session:
    """Return a session on `connection` whose commits are savepoints, from the application's factory if it has one."""
    sessions = harness.adapters.sessions if has_database(harness) else None
    create = sessions and sessions.resolve().create
    factory = getattr(create, "session_factory", create)
    if not isinstance(factory, sessionmaker) or "db" in factory.kw:  # Flask-SQLAlchemy ignores `bind`
        factory = sessionmaker()
    session: Session = factory(bind=connection, binds=None, join_transaction_mode="create_savepoint")
    return session


def reject_async_engine(harness: Harness, task: Any) -> None:
    """Raise UsageError for a job that runs on an asynchronous engine."""
    sessions = harness.adapters.sessions
    if sessions and is_async(type(task)) and sessions.resolve().bind.dialect.is_async:
        raise UsageError(
            f"{task.name} runs on an async engine, which cannot join the test's synchronous transaction. Run it with "
            ".apply() or the harness_worker fixture, or await it directly with a session of your own."
        )


@contextmanager
def joined_sessions(harness: Harness, database: Database) -> Iterator[None]:
    """Make the application's engine use the test's transaction, so that the test and its jobs see the same rows."""
    source = harness.adapters.sessions.resolve() if harness.adapters.sessions else None
    if source is None or isinstance(source.bind, Connection) or source.bind.dialect.is_async:
        yield
        return
    engine = getattr(source.bind, "_proxied", source.bind)
    raw = database.test_connection
    engine.connect().close()  # initialises the dialect
    opened: list[_TestConnection] = []

    def connect() -> Any:
        opened.append(_TestConnection(raw))
        return opened[-1]

    try:
        with attribute(engine, "pool", NullPool(connect, dialect=engine.dialect)):
            yield
    finally:
        for connection in opened:
            connection.begun = False  # the test's rollback removes its savepoint
        if source.registry is not None and source.registry.has():
            source.registry().close()


class _TestConnection(SavepointProxy):
    """Opens its savepoint at the first write. Otherwise, closing a session that only read would undo later jobs."""

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        if not self.begun and sql.lstrip()[:6].upper() == "SELECT":
            return execute()
        return super().send(sql, parameters, execute)
