"""Connect the test helpers to the application's own database layer: Django or `sessions=`."""

import inspect
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import count
from types import CodeType
from typing import Any

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool, PoolResetState

from harness.app import Harness
from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.errors import UsageError
from harness.db.database import Database
from harness.db.statements import inspect_sql
from harness.db.urls import with_driver
from harness.dev.environment import has_database, locate
from harness.jobs.transactions import is_async
from harness.runtime import is_job
from harness.store.django_tests import is_testing
from harness.testing.async_driver import open_blocking_engine
from harness.testing.patching import attribute
from harness.testing.transaction import SavepointDatabase
from harness.transaction.misuse.probes import may_read_locks, read_locks
from harness.transaction.proxy import CHECK_CONSTRAINTS, SavepointProxy

#: The methods of `Jobs` that run jobs.
_RUNNING = frozenset(("run", "drain", "advance", "replay"))

_positions = count(1)
#: The engines of `reusing_connection` by URL.
_reused: dict[str, Engine] = {}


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


def find_async_engine(harness: Harness) -> Engine | None:
    """Return the engine behind `sessions=` if it has an asyncio driver."""
    sessions = harness.adapters.sessions if has_database(harness) else None
    bind = sessions.resolve().bind if sessions else None
    return getattr(bind, "_proxied", bind) if isinstance(bind, Engine) and bind.dialect.is_async else None


@contextmanager
def reusing_connection(url: str) -> Iterator[None]:
    """Let the tests inside the block use one connection in turn, because connecting takes longer than running a job.

    Any other database gets a connection for each test, since the fixture that provides it may drop it afterwards.
    """
    engine = _reused[url] = create_engine(with_driver(url), pool_size=1, max_overflow=-1, pool_pre_ping=True)
    event.listen(engine, "reset", _discard_session_state)
    try:
        yield
    finally:
        del _reused[url]
        engine.dispose()


def _discard_session_state(raw: Any, record: Any, state: PoolResetState) -> None:
    """Remove what a rollback leaves, such as advisory locks and prepared statements."""
    if state.terminate_only:
        return
    raw.rollback()
    raw.autocommit = True
    with raw.cursor() as cursor:
        cursor.execute("DISCARD ALL")
    raw.autocommit = False
    record.info.clear()


@contextmanager
def open_test_engine(harness: Harness, url: str, test: Any, fixtures: Collection[str]) -> Iterator[Engine]:
    """Provide the engine for the transaction of the function `test`, with the async driver if that needs it."""
    if uses_django(harness):
        yield SavepointDatabase(django_connection(harness)).engine
        return
    theirs = find_async_engine(harness)
    target = with_driver(url)
    is_same = theirs is not None and locate(target) == locate(harness.database.url)
    if theirs and is_same and ("harness_async_session" in fixtures or _runs_async_job(harness, test)):
        with open_blocking_engine(theirs, harness.database) as engine:
            yield engine
    elif url in _reused and not _is_set_up_by_listeners(_reused[url]):
        yield _reused[url].execution_options()  # a copy, so that a test's listeners end with it
    else:
        yield create_engine(target, poolclass=NullPool)


def _is_set_up_by_listeners(engine: Engine) -> bool:
    """Return whether the application sets up the new connections of every engine. A reset would undo that."""
    events = engine.pool.dispatch
    return bool(events.connect.parent_listeners or events.first_connect.parent_listeners)


def _runs_async_job(harness: Harness, test: Any) -> bool:
    """Return whether a test's code shows that it runs an async job. Any other test keeps psycopg2."""
    code = getattr(inspect.unwrap(test), "__code__", None)
    if code is None or _RUNNING.isdisjoint(names := set(_list_names(code))):
        return False
    harness.app.loader.import_default_modules()
    jobs = [task for name, task in harness.app.tasks.items() if is_job(task) and name not in BUILTIN_JOBS]
    named = [job for job in jobs if job.__name__ in names]
    return any(is_async(type(job)) for job in named) or {is_async(type(job)) for job in jobs} == {True}


def _list_names(code: CodeType) -> Iterator[str]:
    yield from (*code.co_names, *code.co_varnames)
    yield from (name for inner in code.co_consts if isinstance(inner, CodeType) for name in _list_names(inner))


@contextmanager
def joined_sessions(harness: Harness, database: Database) -> Iterator[None]:
    """Make the application's engine use the test's transaction, so that the test and its jobs see the same rows."""
    source = harness.adapters.sessions.resolve() if harness.adapters.sessions else None
    if source is None or isinstance(source.bind, Connection) or source.bind.dialect.is_async:
        yield
        return
    engine = getattr(source.bind, "_proxied", source.bind)
    if not hasattr(engine.dialect, "default_isolation_level"):
        engine.connect().close()  # initialises the dialect
    try:
        with joined_engine(engine, database):
            yield
    finally:
        if source.registry is not None and source.registry.has():
            source.registry().close()


@contextmanager
def joined_engine(engine: Engine, database: Database) -> Iterator[None]:
    """Have `engine` return views of the test's connection inside the block."""
    opened: list[_TestConnection] = []

    def connect() -> Any:
        opened.append(_TestConnection(database.test_connection, opened))
        return opened[-1]

    try:
        with attribute(engine, "pool", NullPool(connect, dialect=engine.dialect)):
            yield
    finally:
        for connection in opened:
            connection.begun = False  # the test's rollback removes its savepoint


class _TestConnection(SavepointProxy):
    """Opens its savepoint at the first write. Otherwise, closing a session that only read would undo later jobs."""

    def __init__(self, raw: Any, others: list[_TestConnection]) -> None:
        super().__init__(raw)
        self._others = others
        self._position = 0

    def _begin(self) -> None:
        super()._begin()
        self._position = next(_positions)

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        if self.begun or sql.lstrip()[:6].upper() != "SELECT":
            return super().send(sql, parameters, execute)
        may_write = inspect_sql(sql).calls_function and may_read_locks(self.run)
        before = read_locks(self.run).levels if may_write else 0
        result = super().send(sql, parameters, execute)  # if it fails, `rollback()` needs the savepoint
        if not (may_write and read_locks(self.run).levels > before):
            self.begun = False
            self.run(f"RELEASE SAVEPOINT {self._savepoint}")
        return result

    def _commit(self, before: list[str]) -> None:
        if any(other.begun and other._position > self._position for other in self._others):
            self.run(*before, *CHECK_CONSTRAINTS)  # a release would take their savepoints with it
        else:
            super()._commit(before)
