"""The connection to PostgreSQL: one engine per process, named transactions, and what "away" means.

Begin at `Database.begin`. The end of the file keeps a forked process from holding connections of its parent.
"""

import os
import socket
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any
from weakref import WeakSet

import psycopg2
from sqlalchemy import Engine, create_engine, event, func, literal, select
from sqlalchemy.engine import URL, Connection, ExceptionContext, make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.db.errors import RETRYABLE_SQLSTATES, DatabaseUnavailable, is_unavailable, sqlstate
from harness.db.session import GuardedConnection

#: The harness's own transactions have it whatever the database's default: after waiting for a lock, they must see what
#: was committed meanwhile.
OWN_ISOLATION = "READ COMMITTED"
_databases: "WeakSet[Database]" = WeakSet()


class Database:
    """PostgreSQL, as one process uses it.

    `url`: an SQLAlchemy URL. Connections are opened when they are needed. A forked process inherits none of them.
    """

    def __init__(self, url: str, *, pool_size: int = 1, connect_timeout: int = 5) -> None:
        self.url = with_driver(url)
        self.engine = _engine(self.url, pool_size, connect_timeout)
        self._opened: WeakSet[Any] = WeakSet()
        event.listen(self.engine, "connect", lambda connection, _: self._opened.add(connection))
        _databases.add(self)

    def forked(self) -> None:
        """In a forked process: forget the parent's connections, without ending the parent's sessions.

        The sockets go, too. Otherwise a transaction and its fence would outlive the parent for as long as this process
        runs.
        """
        opened, self._opened = list(self._opened), WeakSet()
        detach(_descriptors(opened))
        self.engine.dispose(close=False)

    def dispose(self) -> None:
        """Close all connections."""
        self.engine.dispose()

    @contextmanager
    def begin(self, name: str = "", job_id: str = "") -> Iterator[Session]:
        """A transaction of the harness's own: committed at the end, rolled back on an exception.

        `name` says what it does ("verdict"), `job_id` which job it is about; both are for `failpoint`. Raises
        DatabaseUnavailable when PostgreSQL cannot be reached, cannot serve, or wants the transaction to be run again.
        """
        failpoint(f"before {name}", job_id)
        try:
            with self.engine.connect() as connection:
                if connection.dialect.default_isolation_level != OWN_ISOLATION:
                    # In the text of BEGIN: it costs no round trip. The handler's transaction keeps the user's default.
                    connection.execution_options(isolation_level=OWN_ISOLATION)
                with Session(connection, expire_on_commit=False) as session, session.begin():
                    yield session
                    failpoint(f"{name} written", job_id)
        except DBAPIError as error:
            if is_unavailable(error) or sqlstate(error) in RETRYABLE_SQLSTATES:
                raise DatabaseUnavailable(str(error.orig or error)) from error
            raise
        failpoint(f"{name} committed", job_id)


def seconds_until(session: Session, moment: datetime) -> float:
    """Seconds from the database's now to `moment`; negative when it is past."""
    return float(session.scalar(select(func.extract("epoch", literal(moment) - func.now()))) or 0.0)


def first_row(connection: Connection, sql: str, parameters: dict[str, Any]) -> Any:
    """Run `sql` on a connection of the harness's engine; its first row or None. Errors are SQLAlchemy's.

    Where there is no transaction yet, the statement begins it in the same round trip. It goes to the driver directly:
    every job runs this, and SQLAlchemy would take longer than PostgreSQL.
    """
    raw: Any = connection.connection.dbapi_connection
    try:
        return raw.first(sql, parameters)
    except psycopg2.Error as error:
        dialect: Any = connection.dialect
        lost = raw.is_lost
        wrapped = DBAPIError.instance(
            sql,
            parameters,
            error,
            psycopg2.Error,
            hide_parameters=connection.engine.hide_parameters,
            connection_invalidated=lost,
            dialect=dialect,
        )
        if lost:
            connection.invalidate(error)
        raise wrapped from error


def with_driver(url: str) -> URL:
    """`url` with psycopg2 as its driver if it names none."""
    made = make_url(url)
    return made.set(drivername="postgresql+psycopg2") if made.drivername in ("postgresql", "postgres") else made


def _engine(url: Any, pool_size: int, connect_timeout: int) -> Engine:
    engine = create_engine(
        url,
        pool_size=pool_size,
        max_overflow=5,
        pool_timeout=connect_timeout,
        # A stale connection fails at BEGIN or at the fence, before the handler runs, and is replaced there. That is
        # cheaper than a ping before every job.
        pool_pre_ping=False,
        connect_args={
            "connection_factory": GuardedConnection,
            "connect_timeout": connect_timeout,
            "keepalives_idle": 10,
            "keepalives_interval": 5,
            "keepalives_count": 3,
            "tcp_user_timeout": 20_000,
        },
    )
    event.listen(engine, "connect", _remember_lock_timeout)
    event.listen(engine, "checkout", _settle)
    event.listen(engine, "checkin", _close_changed)
    event.listen(engine, "handle_error", _ask_connection)
    return engine


def _remember_lock_timeout(dbapi_connection: Any, record: Any) -> None:
    with dbapi_connection.cursor() as cursor:
        cursor.execute("SHOW lock_timeout")
        record.info["lock_timeout"] = cursor.fetchone()[0]
    dbapi_connection.rollback()


def _settle(dbapi_connection: Any, record: Any, proxy: Any) -> None:
    """Nobody else may go on in a transaction whose COMMIT is due."""
    if dbapi_connection.due and not dbapi_connection.defers:
        dbapi_connection.settle()


def _close_changed(dbapi_connection: Any, record: Any) -> None:
    """Give the next job a new session when a handler has changed this one."""
    if dbapi_connection is not None and getattr(dbapi_connection, "session_changed", False):
        record.invalidate()


def _ask_connection(context: ExceptionContext) -> None:
    """Have SQLAlchemy close a connection that has broken, and no other. It would go by the error's text."""
    connection = context.connection
    if connection is None or connection.closed or connection.invalidated:
        return
    if context.is_disconnect and isinstance(context.original_exception, psycopg2.Error):
        raw: Any = connection.connection.dbapi_connection
        context.is_disconnect = raw.is_lost


def _forked() -> None:
    for database in list(_databases):
        database.forked()


os.register_at_fork(after_in_child=_forked)


def _descriptors(opened: Iterable[Any]) -> Iterator[int]:
    for connection in opened:
        with suppress(psycopg2.Error):  # it is closed
            yield connection.fileno()


#: Lists the open file descriptors of this process.
_OPEN = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"


def detach(descriptors: Iterable[int]) -> None:
    """Point these descriptors to /dev/null. Their numbers stay taken, so that a late close() hits nothing else."""
    null = os.open(os.devnull, os.O_RDWR)
    try:
        for descriptor in descriptors:
            with suppress(OSError):
                os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def open_connections() -> dict[int, tuple[int, int]]:
    """The connections that this process has open: from the descriptor to an identity that forked processes share.

    TCP and named Unix streams, no pipes and no listening sockets. Empty where the system lists no descriptors. Not to
    be called while another thread opens sockets.
    """
    found: dict[int, tuple[int, int]] = {}
    # With a default time-out, Python would make each socket non-blocking, in every process that shares it.
    default = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        for name in os.listdir(_OPEN):
            with suppress(OSError):
                state = os.fstat(int(name))
                if stat.S_ISSOCK(state.st_mode) and _is_connection(int(name)):
                    found[int(name)] = (state.st_dev, state.st_ino)
    except OSError:
        pass
    finally:
        socket.setdefaulttimeout(default)
    return found


def _is_connection(descriptor: int) -> bool:
    found = socket.socket(fileno=descriptor)
    try:
        return found.type == socket.SOCK_STREAM and bool(found.getpeername())
    finally:
        found.detach()
