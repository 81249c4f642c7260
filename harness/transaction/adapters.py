"""Choose the connection for the harness's own work and the `JobTransaction` adapter for each job."""

from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy.orm import Session

from harness.core.errors import ConfigError
from harness.db.database import Database
from harness.db.pooling.idle import IdleCloser
from harness.transaction.misuse.bypass import watch_for_bypass
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.other_sessions import THIS_THREAD
from harness.transaction.sqlalchemy.app_sessions import AppSessions, SessionSource
from harness.transaction.sqlalchemy.engine_adapter import EngineTransaction
from harness.transaction.sqlalchemy.sessions_adapter import SessionsTransaction, intercept_checkouts
from harness.transaction.transaction import JobTransaction
from harness.transaction.types import TransactionOptions
lazy from harness.transaction.sqlalchemy.async_adapter import AsyncTransaction


class Adapters:
    """The database settings of one application.

    Args:
        url: The harness's own database URL. With `sessions` it is a fallback for processes that have no engine.
        django_alias: The Django database on which jobs run.
        sessions: The application's SQLAlchemy sessions, on which jobs run.
    """

    def __init__(self, url: str = "", django_alias: str | None = None, sessions: Any = None) -> None:
        self.url = url
        self.django_alias = django_alias
        self.sessions = None if sessions is None else AppSessions(sessions)
        self._job_pools: WeakKeyDictionary[Database, Database] = WeakKeyDictionary()

    def create_database(self, pool_size: int = 1, schema: str = "core") -> Database:
        """Return the pool for retry decisions, the relay and operators. Raises ConfigError."""
        if self.django_alias is not None:
            from harness.transaction.django.database import create_database

            return create_database(self.django_alias, pool_size)
        if self.sessions is not None:
            try:
                return self.sessions.create_database(pool_size, schema)
            except ConfigError:
                if not self.url:
                    raise
        return Database(self.url, pool_size=pool_size)

    def find_origin(self) -> str | None:
        """Name the application's setting that chooses the database, or return None if the harness's URL does."""
        if self.django_alias is not None:
            return f"Django's DATABASES[{self.django_alias!r}]"
        if self.sessions is not None:
            with suppress(ConfigError):
                self.sessions.resolve()
                return "the engine in sessions="
        return None

    def may_be_in_transaction(self) -> bool:
        """Return whether the application may have a transaction open on its own connection to the database."""
        if self.django_alias is not None:
            from django.db import connections

            return bool(connections[self.django_alias].in_atomic_block)
        with suppress(ConfigError, AttributeError):  # no engine, or a pool that does not count
            return self.sessions is not None and bool(self.sessions.resolve().bind.engine.pool.checkedout())  # type: ignore[attr-defined]
        return False

    def prepare_process(self, *, has_jobs: bool) -> None:
        """Set up a new pool process, before a plain task can open a connection that jobs would then use."""
        if self.django_alias is not None and has_jobs:
            from django.db import connections

            from harness.transaction.django.proxy import allow_batching

            allow_batching(connections[self.django_alias])
        elif self.sessions is not None and (engine := self.sessions.drop_inherited()) is not None and has_jobs:
            intercept_checkouts(engine)

    def create_transaction(
        self, database: Database, options: TransactionOptions, *, is_async: bool = False
    ) -> JobTransaction:
        """Return the transaction for one attempt. `is_async` specifies whether the handler is an `async def`."""
        watch_for_bypass()
        transaction: JobTransaction
        source = self.sessions.resolve() if self.sessions and self.django_alias is None else None
        if self.django_alias is not None:
            from harness.transaction.django.adapter import DjangoTransaction

            transaction = DjangoTransaction(self.django_alias, database, options)
        elif source is not None and not source.bind.dialect.is_async:
            transaction = SessionsTransaction(source, database, options)
        elif source is not None and is_async:
            transaction = AsyncTransaction(source, database, options)
        elif options.defer_commits:
            transaction = SessionsTransaction(self._get_own_source(database), database, options)
        else:
            transaction = EngineTransaction(database, options)
        if THIS_THREAD.left_open:
            get_detector(transaction)  # which takes over the sessions that an earlier job has left open
        return transaction

    def _get_own_source(self, database: Database) -> SessionSource:
        """Return sessions on a separate pool, so that the harness's own transactions do not join the job's."""
        if database not in self._job_pools:
            self._job_pools[database] = database.clone(pool_size=0)
            IdleCloser(self._job_pools[database], keep=0)
        engine = self._job_pools[database].engine
        return SessionSource(partial(Session, engine, expire_on_commit=False), engine)

    def dispose(self) -> None:
        """Close the connections that were opened for jobs."""
        for pool in self._job_pools.values():
            pool.dispose()
