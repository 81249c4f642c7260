"""Send the statements that every job needs straight to the driver. Errors are still SQLAlchemy's."""

from collections import namedtuple
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from harness.db.charsets.encoding import find_charset
from harness.db.dbapi.cursors import fetch_row, wrap_error
from harness.db.dbapi.drivers import unwrap

#: The engines whose statements need no escapes, so that a job does not ask its connection each time.
_utf8_engines: WeakSet[Engine] = WeakSet()


class SessionTimeouts(NamedTuple):
    """The timeouts that a connection starts with: `lock_timeout` as a string, and the idle timeout in milliseconds."""

    lock: str
    idle_ms: int


_timeouts: WeakKeyDictionary[Any, SessionTimeouts] = WeakKeyDictionary()
_READ_TIMEOUTS = (
    "SELECT current_setting('lock_timeout'), "
    "(extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000)::int"
)


class DirectSql:
    """A transaction on the DBAPI connection `raw`. Its SQLAlchemy session is only requested when one is needed."""

    __slots__ = ("engine", "get_session", "raw")

    def __init__(self, raw: Any, engine: Engine, get_session: Callable[[], Session]) -> None:
        self.raw = raw
        self.engine = engine
        self.get_session = get_session

    @classmethod
    def of(cls, session: Session) -> DirectSql:
        """Use a session's transaction, beginning it if necessary."""
        connection = session.connection()
        return cls(connection.connection.dbapi_connection, connection.engine, lambda: session)

    def first_row(self, sql: str, parameters: dict[str, Any]) -> Any:
        """Run statements separated by "; " and return the first row of the last one, or None."""
        return _first_row(self.raw, self.engine, lambda: self.get_session().connection(), sql, parameters)

    def is_ambiguous(self, name: str) -> bool:
        """Return whether the stored form of a name depends on this connection's encoding."""
        if name.isascii() or (charset := find_charset(self.raw, self.first_row)) is None:
            return False
        return charset.is_ambiguous(name)

    def all_rows(self, sql: str, parameters: dict[str, Any]) -> list[Any]:
        """Run one query on a synchronous driver, and return its rows as named tuples."""
        charset = find_charset(self.raw, self.first_row)
        try:
            with closing(self.raw.cursor()) as cursor:
                cursor.execute(sql, charset.escape(sql, parameters) if charset else parameters)
                rows = charset.restore(cursor.fetchall(), parameters) if charset else cursor.fetchall()
                return [*map(_get_row_type(*(each[0] for each in cursor.description))._make, rows)] if rows else []
        except self.engine.dialect.loaded_dbapi.Error as error:
            wrapped = wrap_error(self.raw, self.engine, error, sql, parameters)
            if wrapped.connection_invalidated:
                self.get_session().connection().invalidate(error)
            raise wrapped from error

    def get_timeouts(self) -> SessionTimeouts:
        """Return the connection's own timeouts, which are read once."""
        if (known := getattr(self.raw, "timeouts", None) or _timeouts.get(unwrap(self.raw))) is None:
            known = _timeouts[unwrap(self.raw)] = SessionTimeouts(*self.first_row(_READ_TIMEOUTS, {}))
        return known


@cache
def _get_row_type(*names: str) -> Any:
    return namedtuple("Row", names)


def read_timeouts(raw: Any) -> SessionTimeouts:
    """Read a new connection's timeouts, so that its first job does not have to."""
    with raw.cursor() as cursor:
        cursor.execute(_READ_TIMEOUTS)
        found = _timeouts[raw] = SessionTimeouts(*cursor.fetchone())
    return found


def first_row(connection: Connection, sql: str, parameters: dict[str, Any]) -> Any:
    """Like `DirectSql.first_row`, on a SQLAlchemy connection."""
    return _first_row(connection.connection.dbapi_connection, connection.engine, lambda: connection, sql, parameters)


def _first_row(
    raw: Any, engine: Engine, get_connection: Callable[[], Connection], sql: str, parameters: dict[str, Any]
) -> Any:
    if engine in _utf8_engines:
        return fetch_row(raw, engine, get_connection, sql, parameters)
    if (charset := find_charset(raw, partial(fetch_row, raw, engine, get_connection))) is None:
        row = fetch_row(raw, engine, get_connection, sql, parameters)
        _utf8_engines.add(engine)  # only now, since a closed connection has no charset either
        return row
    row = fetch_row(raw, engine, get_connection, sql, charset.escape(sql, parameters))
    return None if row is None else charset.restore(tuple(row), parameters)
