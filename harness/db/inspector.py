"""Answer questions about a job's transaction, also for code that cannot use its connection."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from harness.db import probes
from harness.db.database import Database
from harness.db.drivers import Status, get_backend_pid, get_descriptor, get_status
from harness.db.forks import Fork
from harness.db.guard import Guard, Phase
from harness.db.sockets import detach

T = TypeVar("T")

#: Seconds for which another thread waits for a statement of the handler to end.
_BUSY_WAIT = 1.0


class Inspector:
    """Runs `probes` for one job.

    Attributes:
        raw: The job's connection.
        fork: Set once the handler has forked.
        is_inherited: This process was forked by the handler, so the connection belongs to its parent.
        can_send: Whether the calling code can use the connection. Synchronous code cannot await an async one.
        lock: Held while a question is on the connection, which may come from a thread that the handler has started.
    """

    def __init__(self, guard: Guard, database: Database) -> None:
        self._guard, self._database = guard, database
        self.raw: Any = None
        self.fork: Fork | None = None
        self.is_inherited = False
        self.can_send: Callable[[], bool] = lambda: True
        self._server: probes.Server | None = None
        self.lock, self._thread = threading.RLock(), threading.get_ident()
        #: The server's process, as of the last fork.
        self._pid = 0
        #: The number of the handler's statements when its written tables were last read, and those tables.
        self._written: tuple[int, frozenset[str]] = 0, frozenset()

    @property
    def can_ask(self) -> bool:
        """Whether the caller can run a statement in the open transaction."""
        return not self.is_inherited and self.can_send() and get_status(self.raw) == Status.OPEN

    def read_locks(self) -> probes.Locks:
        """Return the locks of the job's transaction."""
        if self.is_inherited or not self.can_send():
            return self._ask_elsewhere(lambda run: probes.read_locks(run, self._pid or get_backend_pid(self.raw)))
        return probes.read_locks(self.raw.run) if self.can_ask else probes.Locks()

    def find_written_tables(self) -> frozenset[str] | None:
        """Return the tables that the handler has written, or None if it has written and they are unknown."""
        seen = self._guard.seen
        with self.lock:
            statements = seen.statements
            if self.is_inherited:  # the parent may have gone on
                return self.read_locks().written
            if statements == self._written[0] and (self._written[1] or not seen.wrote):
                return self._written[1]
            locks = self.read_locks() if self._is_in_handler else probes.Locks()
            if locks.levels:
                self._written = statements, locks.written
        is_hidden = not locks.levels and not self.can_send()  # a pooler makes up the ID of the server's process
        return None if seen.wrote and is_hidden else locks.written

    def forget_writes(self) -> None:
        """Record that the handler's writes so far are committed."""
        self._written = self._guard.seen.statements, frozenset()

    def ask(self, probe: Callable[[], T]) -> T | None:
        """Call `probe`, which uses the job's connection. Return None if that is impossible now."""
        with self.lock:
            deadline = time.monotonic() + _BUSY_WAIT
            while get_status(self.raw) == Status.BUSY and time.monotonic() < deadline:
                time.sleep(0.001)
            return probe() if self._is_in_handler and self.can_ask else None

    def identify(self) -> probes.Server:
        """Return the identity of the job's database."""
        with self.lock:
            if self._server is None and self._is_in_handler and self.can_ask:
                self._server = probes.identify_once(self.raw, self.raw.run)
            self._server = self._server or self._ask_elsewhere(probes.identify)
            return self._server

    @property
    def _is_in_handler(self) -> bool:
        """Whether the job's transaction stays open during a question. Another thread cannot delay its commit."""
        return self._guard.phase is Phase.HANDLER or threading.get_ident() == self._thread

    def _ask_elsewhere(self, probe: Callable[[probes.Run], T]) -> T:
        with self._database.begin("probe") as session:
            return probe(lambda sql: list(session.connection().exec_driver_sql(sql)))

    def prepare_fork(self) -> None:
        """Find out what a child will need in order to check its own connections."""
        self.fork = self.fork or Fork()
        with suppress(Exception):
            self._pid = self.raw.run("SELECT pg_backend_pid()")[0][0] if self.can_ask else get_backend_pid(self.raw)
            self.identify()

    def leave_to_parent(self) -> None:
        """Make the job's connection unusable in this forked process, without ending its session."""
        self.is_inherited, self.lock = True, threading.RLock()
        with suppress(Exception):
            detach([get_descriptor(self.raw)])
