"""Let the harness reuse an idle connection of the application's engine."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import URL, Engine, QueuePool

from harness.db.database import Database
from harness.db.dbapi.drivers import TxStatus, get_status
from harness.db.errors import DatabaseUnavailable
from harness.db.timeouts.deadlines import TIMEOUT, apply_time_limit
from harness.transaction.app_connections import AppConnections, ignore_errors
from harness.transaction.sqlalchemy.app_sessions import AppSessions
from harness.transaction.sqlalchemy.sessions_adapter import intercept_checkouts


class EngineConnections(AppConnections):
    """Provides a connection of the engine behind `sessions=`."""

    def __init__(self, database: Database, sessions: AppSessions) -> None:
        super().__init__(database)
        self._sessions = sessions

    @contextmanager
    def take_idle(self) -> Iterator[Any]:
        pooled = None
        began = time.monotonic()
        with ignore_errors():  # the harness's own connection reports an outage, and needs no listener's consent
            pooled = self._check_out()
        if pooled is None:
            # The harness's own connection would wait as long again. libpq's timeout can end early.
            if (limit := TIMEOUT.get()) and time.monotonic() - began > limit / 2:
                raise DatabaseUnavailable("The application's engine got no connection in time.")
            yield None
            return
        raw = pooled.dbapi_connection
        try:
            with ignore_errors():
                raw.rollback()  # a checkout listener may have begun a transaction
            yield raw
        finally:
            if get_status(raw) == TxStatus.LOST:
                pooled.invalidate()
            pooled.close()

    def _check_out(self) -> Any:
        """Return the pool's idle or first connection. A further one would stay open, unlike the harness's own."""
        engine = self._sessions.resolve().bind.engine
        if not can_reuse(engine, self.database):
            return None
        apply_time_limit(engine.dialect)
        if self.has_jobs:
            intercept_checkouts(engine)
        pool: Any = engine.pool
        return pool.connect() if pool.checkedin() or not pool.checkedout() else None


def can_reuse(engine: Engine, database: Database) -> bool:
    """Return whether an application's engine keeps idle connections on which `database` can work."""
    is_alike = _describe(engine, engine.url) == _describe(database.engine, database.url)
    return is_alike and not engine.dialect.is_async and isinstance(engine.pool, QueuePool)


def _describe(engine: Engine, url: URL) -> tuple[object, ...]:
    return engine.dialect.driver, url.username, url.host, url.port, url.database, url.query.get("host")
