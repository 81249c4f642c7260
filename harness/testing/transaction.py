"""A `Database` inside a test's transaction: whatever the harness would commit becomes a savepoint.

It replaces the driver underneath SQLAlchemy, so the rest of the harness runs exactly as in a worker.
"""

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool
from sqlalchemy.util import LRUCache

from harness.core.errors import UsageError
from harness.db.database import Database
from harness.testing.async_driver import BlockingConnection
from harness.transaction.proxy import ConnectionProxy, SavepointProxy

#: Each test has a new engine, which would compile the harness's statements again.
_OPTIONS: dict[str, Any] = {"compiled_cache": LRUCache(500)}


class SavepointDatabase(Database):
    """The harness's database on a test's connection.

    Args:
        bind: A SQLAlchemy Session or Connection, or a Django connection, that is in a transaction.

    Raises:
        UsageError: `bind` is in autocommit mode, or uses a driver other than psycopg2 and psycopg.
    """

    def __init__(self, bind: Any) -> None:
        connect: Callable[[], ConnectionProxy]
        if hasattr(bind, "run_sync"):
            raise UsageError(
                "Jobs cannot join the transaction of an asynchronous session or connection. Use the fixtures "
                "harness_jobs and harness_async_session."
            )
        if hasattr(bind, "in_atomic_block"):
            from harness.transaction.django.proxy import DjangoProxy

            engine = DjangoProxy(bind).engine
            raw = bind.connection
            connect = partial(DjangoProxy, bind)
        else:
            connection = bind.connection() if isinstance(bind, Session) else bind
            engine = connection.engine
            raw = connection.connection.dbapi_connection
            connect = partial(SavepointProxy, raw)
        is_supported = engine.dialect.driver in ("psycopg2", "psycopg") and not engine.dialect.is_async
        if not (is_supported or isinstance(raw, BlockingConnection)):
            raise UsageError(
                f"The test's session uses {engine.dialect.driver}, but jobs can only join a synchronous psycopg2 or "
                "psycopg transaction. Create the test's engine with one of these, or use the fixture harness_session."
            )
        if raw.autocommit:
            raise UsageError(
                "The test's connection is in AUTOCOMMIT, so a job's writes could not be rolled back. Give the test a "
                "connection in a transaction."
            )
        self.url = engine.url
        self.test_connection = raw
        pool = NullPool(lambda: connect(), dialect=engine.dialect)
        self.engine = Engine(pool, engine.dialect, self.url, execution_options=_OPTIONS)

    def clone(self, *, pool_size: int = 1, connect_timeout: int = 5) -> Database:
        """Return another view of the test's transaction."""
        clone = copy(self)
        clone.engine = Engine(self.engine.pool.recreate(), self.engine.dialect, self.url)
        return clone

    def execute_autocommit(self, sql: str, parameters: dict[str, Any]) -> None:
        """Do nothing: these are hints for a relay, and none can see the test's transaction."""

    def forked(self) -> None:
        """Do nothing: the connection belongs to the test."""

    def dispose(self) -> None:
        """Do nothing: the connection belongs to the test."""
