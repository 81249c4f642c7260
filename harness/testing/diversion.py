"""Keep in the test's transaction what its code sends on other connections, such as those of an async engine.

A row that was written there would really commit, and a development worker on the same database would run it.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Table, delete, event, func, select
from sqlalchemy.orm import Session

from harness.db.dbapi.drivers import unwrap
from harness.jobs.send.caller import is_django
from harness.testing.transaction import SavepointDatabase


@dataclass
class _Send:
    """The inbox rows of one diverted send."""

    row_ids: set[int]
    is_rolled_back: Callable[[], bool]


class Diversion:
    """Write other connections' sends in the test's transaction, and remove those whose own transaction rolls back."""

    def __init__(self, database: SavepointDatabase, inbox: Table) -> None:
        self._database = database
        self._inbox = inbox
        self._sends: list[_Send] = []
        self._removed: set[int] = set()
        self._journals: WeakKeyDictionary[Connection, _Journal] = WeakKeyDictionary()

    @contextmanager
    def divert(self, session: Any) -> Iterator[Any]:
        """Yield the session that stores a send which the caller has made on `session`."""
        connection = session.connection() if isinstance(session, Session) else session
        raw = connection.connection if is_django(connection) else connection.connection.dbapi_connection
        if unwrap(raw) is unwrap(self._database.test_connection):
            yield session
            return
        mine = select(self._inbox.c.id).where(self._inbox.c.xid == func.pg_current_xact_id())
        with self._database.begin() as own:
            self._remove_rolled_back(own)
            before = set(own.scalars(mine))
            yield own
            added = set(own.scalars(mine)) - before
        self._sends.append(_Send(added, self._watch(connection)))

    def list_rolled_back(self, session: Session) -> set[int]:
        """Return the IDs of the rows that their senders have rolled back, none of which is left in the inbox."""
        self._remove_rolled_back(session)
        return self._removed

    def _remove_rolled_back(self, session: Session) -> None:
        undone = [send for send in self._sends if send.is_rolled_back()]
        self._sends = [send for send in self._sends if send not in undone]
        row_ids = {row_id for send in undone for row_id in send.row_ids}
        if row_ids:
            session.execute(delete(self._inbox).where(self._inbox.c.id.in_(row_ids)))
        self._removed |= row_ids

    def _watch(self, connection: Any) -> Callable[[], bool]:
        """Return a function that tells whether the connection has rolled back past this moment."""
        if is_django(connection):
            return _watch_django(connection)
        if connection not in self._journals:
            self._journals[connection] = _Journal(connection)
        return self._journals[connection].mark()


def _watch_django(connection: Any) -> Callable[[], bool]:
    committed: list[bool] = []

    def confirm() -> None:
        committed.append(True)

    connection.on_commit(confirm)
    return lambda: not committed and all(entry[1] is not confirm for entry in connection.run_on_commit)


class _Journal:
    """Follow the transactions and savepoints of a SQLAlchemy connection."""

    def __init__(self, connection: Connection) -> None:
        self._is_autocommit = getattr(connection.connection.dbapi_connection, "autocommit", False) is True
        #: The marks of the open transaction, and how many of them there were at each savepoint.
        self._marks: list[object] = []
        self._savepoints: list[int] = []
        self._rolled_back: set[object] = set()
        event.listen(connection, "savepoint", lambda *_: self._savepoints.append(len(self._marks)))
        event.listen(connection, "release_savepoint", lambda *_: self._leave_savepoint())
        event.listen(connection, "rollback_savepoint", lambda *_: self._roll_back(self._leave_savepoint()))
        event.listen(connection, "rollback", lambda *_: self._end(is_committed=self._is_autocommit))
        event.listen(connection, "commit", lambda *_: self._end(is_committed=True))

    def mark(self) -> Callable[[], bool]:
        """Return a function that tells whether this moment has been rolled back."""
        mark = object()
        self._marks.append(mark)
        return lambda: mark in self._rolled_back

    def _leave_savepoint(self) -> int:
        # A savepoint that is older than this journal encloses every mark.
        return self._savepoints.pop() if self._savepoints else 0

    def _roll_back(self, kept: int) -> None:
        self._rolled_back.update(self._marks[kept:])
        del self._marks[kept:]

    def _end(self, *, is_committed: bool) -> None:
        if not is_committed:
            self._roll_back(0)
        self._marks.clear()
        self._savepoints.clear()
