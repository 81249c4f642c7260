"""Let the threads of a worker's main process share one connection."""

import _thread
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from typing import Any, TypeVar, cast

from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.db.session import StoreSession

T = TypeVar("T")

#: A reentrant lock that gevent does not replace. Its own locks can miss a release by another native thread.
NativeLock = _thread.RLock
#: Seconds that urgent work waits for its turn.
URGENT_WAIT = 0.5


class SharedConnection:
    """Take turns on a pool, which then needs only one connection."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._lock = NativeLock()

    @contextmanager
    def turn(self, *, urgent: bool = False) -> Iterator[Database]:
        """Wait until no other thread is using the connection.

        `urgent` work does not queue behind a slow or blocked query. After `URGENT_WAIT` it proceeds on an extra
        connection, and the pool closes the surplus one afterwards.
        """
        is_mine = self._lock.acquire(timeout=URGENT_WAIT if urgent else -1)
        try:
            # Renewing leases must not queue behind the tasks' bookkeeping either.
            with self.database.quota.exempt() if self.database.quota else nullcontext():
                yield self.database
        finally:
            if is_mine:
                self._lock.release()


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


def call_blocking(function: Callable[[], T]) -> T:
    """Call `function`, in a native thread under gevent, where the database driver would block every greenlet."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return function()

    def call() -> tuple[T | None, Exception | None]:  # gevent would print the traceback of an expected error
        try:
            return function(), None
        except Exception as error:
            return None, error

    result, error = sys.modules["gevent"].get_hub().threadpool.apply(call)
    if error is not None:
        raise error
    return cast(T, result)


def start_native_thread(function: Callable[[], object]) -> None:
    """Call `function` in a daemon thread that no busy greenlet can hold up."""
    get_native("_thread", "start_new_thread", _thread.start_new_thread)(function, ())


def get_native(module: str, name: str, usual: Callable[..., Any]) -> Any:
    """Return a function as it was before gevent's monkey patching."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else usual
