"""Let the threads of a worker's main process share one connection."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from typing import Any

from sqlalchemy.orm import Session

from harness.core.forks import PerProcess
from harness.db.database import Database
from harness.db.native_threads import NativeLock
from harness.db.session import StoreSession

#: Seconds that urgent work waits for the connection.
URGENT_WAIT = 0.5


class SharedConnection:
    """Lets one thread at a time use a pool, which then needs only one connection."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._lock = PerProcess(NativeLock)

    @contextmanager
    def acquire(self, *, urgent: bool = False) -> Iterator[Database]:
        """Wait until no other thread is using the connection.

        `urgent` work does not queue behind a slow or blocked query. After `URGENT_WAIT` it proceeds on an extra
        connection, and the pool closes the surplus one afterwards.
        """
        lock = self._lock.get()
        is_mine = lock.acquire(timeout=URGENT_WAIT if urgent else -1)
        try:
            # Renewing leases must not queue behind the tasks' bookkeeping either.
            with self.database.quota.exempt() if self.database.quota else nullcontext():
                yield self.database
        finally:
            if is_mine:
                lock.release()


@contextmanager
def autocommit(database: Database) -> Iterator[Session]:
    """Yield a session that sends neither BEGIN nor COMMIT, so that a statement costs one round trip."""
    with database.connect_in_autocommit_mode() as connection, StoreSession(connection) as session:
        yield session


@contextmanager
def autocommit_cursor(database: Database) -> Iterator[Any]:
    """Like `autocommit`, but yield the driver's cursor, which is faster and raises the driver's errors."""
    with database.connect_in_autocommit_mode() as connection, closing(connection.connection.cursor()) as cursor:
        yield cursor
