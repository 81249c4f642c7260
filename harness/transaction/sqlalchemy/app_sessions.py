"""Find the engine and session factory behind the `sessions` setting, and connect the way that engine does."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, sessionmaker

from harness.core.callables import require_value
from harness.core.errors import ConfigError, NoDatabase
from harness.core.text import masked, safe_str, type_name
from harness.db.database import Database
lazy from harness.transaction.sqlalchemy.connector import Connector

_SUPPORTED_DRIVERS = ("psycopg2", "psycopg", "asyncpg")
_SHARDED = (
    "sessions gives a ShardedSession, which does not say which database has the harness's tables. Create it with "
    "bind= set to that database's engine."
)


class SessionSource(NamedTuple):
    """The application's way of getting a session.

    Attributes:
        create: Returns a `Session` or an `AsyncSession`.
        bind: The synchronous engine, or the connection of a test.
        registry: The registry of a `scoped_session`.
        context: Enters whatever `create` needs, such as Flask's application context.
    """

    create: Callable[[], Any]
    bind: Engine | Connection
    registry: Any = None
    context: Callable[[], AbstractContextManager[Any]] = nullcontext


class AppSessions:
    """The value of the `sessions` setting. A callable is evaluated once in each process, when it is first needed."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self._evaluated = None
        self._pid = os.getpid()
        #: The process and engine for which `drop_inherited` has run.
        self._own_engine: tuple[int, Engine] | None = None

    @property
    def is_function(self) -> bool:
        """Whether the engine is the one that a function has chosen."""
        with suppress(ConfigError):
            return _inspect(self._value) is None and callable(self._value)
        return False

    def drop_inherited(self) -> Engine | None:
        """Give a new pool process its own pool, and return the engine if it is known already.

        Doing so at its first job would strand the connections that plain tasks had opened.
        """
        with suppress(ConfigError):  # it is bound later
            if (source := _inspect(self._value)) is not None:
                source.bind.engine.dispose(close=False)
                self._own_engine = os.getpid(), source.bind.engine
                return source.bind.engine
        return None

    def resolve(self) -> SessionSource:
        """Return the current session source. Raises ConfigError if the setting does not lead to a usable engine."""
        forked = self._pid != os.getpid()
        source = _inspect(self._value)
        if source is None and callable(self._value):
            source = self._evaluate(again=forked)
        if source is None:
            raise ConfigError(
                "sessions must be a bound sessionmaker, scoped_session or async_sessionmaker, an Engine, "
                f"Flask-SQLAlchemy's db, or a callable that returns one, got {type(self._value).__name__}. If the "
                "engine is only created in worker_process_init, set harness_database_url as well."
            )
        dialect = source.bind.dialect
        if dialect.name != "postgresql" or dialect.driver not in _SUPPORTED_DRIVERS:
            drivers = ", ".join(_SUPPORTED_DRIVERS)
            kind = ConfigError if dialect.name == "postgresql" else NoDatabase
            raise kind(f"sessions must use PostgreSQL with {drivers}, got {dialect.name}+{dialect.driver}.")
        if forked and self._own_engine != (os.getpid(), source.bind.engine):
            source.bind.engine.dispose(close=False)  # a fence must not be written on a socket shared with the parent
        self._pid = os.getpid()
        return source

    def _evaluate(self, *, again: bool) -> SessionSource | None:
        try:
            if again or self._evaluated is None:
                self._evaluated = require_value(self._value(), "sessions=")
            session: Any = getattr(self._evaluated, "sync_session", self._evaluated)
            if isinstance(session, Session):
                return SessionSource(self._value, _find_default_bind(session))
        except Exception as error:
            self._evaluated = None
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(
                f"The callable in sessions= raised {type_name(error)}: {masked(safe_str(error))}. If it only works "
                "once a worker has started, set harness_database_url as well."
            ) from error
        return _inspect(self._evaluated)

    def create_database(self, pool_size: int, schema: str = "core") -> Database:
        """Return a pool with the engine's URL, `connect_args`, `creator` and `do_connect` listeners."""
        connector = Connector(self.resolve().bind.engine, schema)
        return Database(connector.url, pool_size=pool_size, configure=connector.configure)


def _inspect(value: Any) -> SessionSource | None:
    # Each job comes here, and most have a plain sessionmaker.
    if type(value) is sessionmaker and type(bind := value.kw.get("bind")) is Engine and "db" not in value.kw:
        return SessionSource(value, bind)
    if isinstance(value, Engine):
        return SessionSource(partial(Session, value), value)
    if hasattr(value, "sync_engine"):
        from sqlalchemy.ext.asyncio import AsyncSession  # needs greenlet

        return SessionSource(partial(AsyncSession, value, expire_on_commit=False), value.sync_engine)
    if hasattr(value, "_app_engines"):
        return _inspect_flask(value)
    factory = getattr(value, "session_factory", value)
    if not (isinstance(factory, sessionmaker) or hasattr(factory, "kw")):
        return None
    if "db" in factory.kw:
        return _inspect_flask(factory.kw["db"])
    binds = [factory.kw["bind"]] if factory.kw.get("bind") else list(set((factory.kw.get("binds") or {}).values()))
    if not binds and "shard_chooser" in factory.kw:
        raise ConfigError(_SHARDED)
    if len(binds) != 1:
        kind = ConfigError if binds else NoDatabase
        raise kind(
            f"sessions must be bound to one engine, but it has {len(binds)}. Pass the engine that has the harness's "
            "tables. If it is only bound in worker_process_init, set harness_database_url as well."
        )
    return SessionSource(value, getattr(binds[0], "sync_engine", binds[0]), getattr(value, "registry", None))


def _find_default_bind(session: Session) -> Engine | Connection:
    if not hasattr(session, "shard_chooser"):
        return session.get_bind()
    if session.bind is None:
        raise ConfigError(_SHARDED)
    return session.bind


def _inspect_flask(db: Any) -> SessionSource:
    from flask import has_app_context

    if has_app_context():
        return SessionSource(db.session, db.engine, db.session.registry)
    if not db._app_engines:
        raise ConfigError("sessions is a Flask-SQLAlchemy extension without an application. Call db.init_app() first.")
    app, engines = list(db._app_engines.items())[-1]
    return SessionSource(db.session, engines[None], context=app.app_context)
