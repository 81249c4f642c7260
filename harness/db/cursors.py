"""Cursors that send each statement through the connection object that owns them."""

from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, Self

from harness.db.drivers import unwrap
from harness.db.guard import Guard


class CursorOwner:
    """Base class of connections whose statements pass a `Guard`."""

    guard: Guard
    #: The server's message when it ended the connection. The driver's exception may not contain it.
    disconnect_reason = ""

    def send(self, sql: str, parameters: Any, execute: Callable[[], Any]) -> Any:
        """Check `sql`, then call `execute` to send it."""
        self.guard.check(sql)
        try:
            return execute()
        except Exception as error:
            self.guard.note_error(error)
            raise


def get_text(query: Any, connection: Any) -> str:
    """Return the SQL of a string, bytes or composed query."""
    if isinstance(query, str):
        return query
    return query.decode(errors="replace") if isinstance(query, bytes) else str(query.as_string(unwrap(connection)))


@cache
def guard_cursor_class(base: Any) -> Any:
    """Return a guarded subclass of a psycopg2 cursor class. psycopg2's C functions do not accept proxies."""

    class GuardedCursor(base):  # type: ignore[misc]
        connection: Any = None

        def execute(self, query: Any, vars: Any = None) -> Any:
            return self.connection.send(get_text(query, self), vars, partial(super().execute, query, vars))

        def executemany(self, query: Any, vars_list: Any) -> Any:
            return self.connection.send(get_text(query, self), None, partial(super().executemany, query, vars_list))

        def copy_expert(self, sql: Any, *args: Any, **kwargs: Any) -> Any:
            return self.connection.send(get_text(sql, self), None, partial(super().copy_expert, sql, *args, **kwargs))

        def copy_from(self, *args: Any, **kwargs: Any) -> Any:
            return self.connection.send("COPY FROM", None, partial(super().copy_from, *args, **kwargs))

        def callproc(self, *args: Any, **kwargs: Any) -> Any:
            return self.connection.send("SELECT function()", None, partial(super().callproc, *args, **kwargs))

    return GuardedCursor


class CursorProxy:
    """A guarded cursor of psycopg 3 or of SQLAlchemy's asyncio adapters."""

    def __init__(self, cursor: Any, connection: CursorOwner) -> None:
        vars(self).update(_wrapped=cursor, connection=connection)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._wrapped)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._wrapped.close()

    def _send(self, method: str, query: Any, *args: Any, **kwargs: Any) -> Any:
        execute = partial(getattr(self._wrapped, method), query, *args, **kwargs)
        return self.connection.send(get_text(query, self.connection), args[0] if args else None, execute)

    def execute(self, query: Any, *args: Any, **kwargs: Any) -> Self:
        self._send("execute", query, *args, **kwargs)
        while hasattr(self._wrapped, "pgresult") and self._wrapped.nextset():
            pass  # like psycopg2, return the result of the last statement
        return self

    def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
        return self._send("executemany", query, *args, **kwargs)

    def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        return self._send("copy", statement, *args, **kwargs)
