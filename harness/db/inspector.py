"""Answer questions about a job's transaction, also for code that cannot use its connection."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from harness.db import probes
from harness.db.database import Database
from harness.db.drivers import Status, get_descriptor, get_status, is_asyncpg, unwrap
from harness.db.forks import Fork
from harness.db.guard import Guard
from harness.db.sockets import detach

T = TypeVar("T")


class Inspector:
    """Runs `probes` for one job.

    Attributes:
        raw: The job's connection.
        fork: Set once the handler has forked.
        is_inherited: This process was forked by the handler, so the connection belongs to its parent.
        can_send: Whether the calling code can use the connection. Synchronous code cannot await an async one.
    """

    def __init__(self, guard: Guard, database: Database) -> None:
        self._guard, self._database = guard, database
        self.raw: Any = None
        self.fork: Fork | None = None
        self.is_inherited = False
        self.can_send: Callable[[], bool] = lambda: True
        self._server: probes.Server | None = None
        #: The number of the handler's statements when it was last found to have written nothing.
        self._clean_at = 0

    @property
    def can_ask(self) -> bool:
        """Whether the caller can run a statement in the open transaction."""
        return not self.is_inherited and self.can_send() and get_status(self.raw) == Status.OPEN

    def read_locks(self) -> probes.Locks:
        """Return the locks of the job's transaction."""
        if self.fork is not None and self.is_inherited:
            return self.fork.locks
        if self.can_send():
            return probes.read_locks(self.raw.run) if self.can_ask else probes.Locks()
        driver = unwrap(self.raw)
        pid = driver.get_server_pid() if is_asyncpg(driver) else driver.info.backend_pid
        return self._ask_elsewhere(lambda run: probes.read_locks(run, pid))

    def find_written_tables(self) -> frozenset[str] | None:
        """Return the tables that the handler has written, or None if it has written and they are unknown."""
        seen = self._guard.seen
        if seen.statements == self._clean_at and not seen.wrote:
            return frozenset()
        locks = self.read_locks()
        if not locks.written:
            self._clean_at = seen.statements
        is_hidden = not locks.levels and not self.can_send()  # a pooler makes up the ID of the server's process
        return None if seen.wrote and is_hidden else locks.written

    def identify(self) -> probes.Server:
        """Return the identity of the job's database."""
        if self._server is None:
            is_usable = self.can_ask
            self._server = (
                probes.identify_once(self.raw, self.raw.run) if is_usable else self._ask_elsewhere(probes.identify)
            )
        return self._server

    def _ask_elsewhere(self, probe: Callable[[probes.Run], T]) -> T:
        with self._database.begin("probe") as session:
            return probe(lambda sql: list(session.connection().exec_driver_sql(sql)))

    def prepare_fork(self) -> None:
        """Find out what a child will need in order to check its own connections."""
        self.fork = self.fork or Fork()
        with suppress(Exception):
            self.fork.locks = self.read_locks()
            self.identify()

    def leave_to_parent(self) -> None:
        """Make the job's connection unusable in this forked process, without ending its session."""
        self.is_inherited = True
        with suppress(Exception):
            detach([get_descriptor(self.raw)])
