"""Answer questions about a job's transaction, also for code that cannot use its connection."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from harness.db.dbapi.drivers import TxStatus, get_backend_pid, get_status
from harness.db.guard import Phase
from harness.transaction.misuse import probes
from harness.transaction.transaction import JobTransaction
from harness.transaction.unflushed import has_changes

#: Seconds for which another thread waits for a statement of the handler to end.
_BUSY_WAIT = 1.0


class Inspector:
    """Runs `probes` for one job. It holds the transaction's lock while one is on the job's connection."""

    def __init__(self, transaction: JobTransaction) -> None:
        self._transaction = transaction
        self._server: probes.ServerIdentity | None = None
        #: The server's process, as of the last fork.
        self._pid = 0
        #: The number of the handler's statements when its written tables were last read, and those tables.
        self._written: tuple[int, frozenset[str]] = 0, frozenset()

    def read_locks(self) -> probes.Locks:
        """Return the locks of the job's transaction."""
        job = self._transaction
        if job.is_inherited or not job.can_send():
            return self._ask_elsewhere(lambda run: probes.read_locks(run, self._pid or get_backend_pid(job.raw)))
        return probes.read_locks(job.raw.run) if job.can_query else probes.Locks()

    def has_uncommitted_writes(self) -> bool:
        """Return whether the handler has made changes that other connections cannot see yet."""
        job = self._transaction
        return job.guard.seen.wrote or any(map(has_changes, job.list_sessions())) or bool(self.read_locks().written)

    def has_written_in_function(self) -> bool:
        """Ask the server for a write that no statement has shown. After one that did show, its locks prove nothing."""
        seen = self._transaction.guard.seen
        return seen.called_function and not seen.wrote and bool(self.read_locks().written)

    def find_written_tables(self) -> frozenset[str] | None:
        """Return the tables that the handler has written, or None if it has written and they are unknown."""
        job = self._transaction
        seen = self._transaction.guard.seen
        with job.lock:
            statements = seen.statements
            if job.is_inherited:  # the parent may have gone on
                return self.read_locks().written
            if statements == self._written[0] and (self._written[1] or not seen.wrote):
                return self._written[1]
            locks = self.read_locks() if self._is_in_handler else probes.Locks()
            if locks.levels:
                self._written = statements, locks.written
        is_hidden = not locks.levels and not job.can_send()  # a pooler makes up the ID of the server's process
        return None if seen.wrote and is_hidden else locks.written

    def forget_writes(self) -> None:
        """Record that the handler's writes so far are committed."""
        self._written = self._transaction.guard.seen.statements, frozenset()

    def ask[T](self, probe: Callable[[], T]) -> T | None:
        """Call `probe`, which uses the job's connection. Return None if that is impossible now."""
        job = self._transaction
        with job.lock:
            deadline = time.monotonic() + _BUSY_WAIT
            while get_status(job.raw) == TxStatus.BUSY and time.monotonic() < deadline:
                time.sleep(0.001)
            return probe() if self._is_in_handler and job.can_query else None

    def identify(self) -> probes.ServerIdentity:
        """Return the identity of the job's database."""
        job = self._transaction
        with job.lock:
            if self._server is None and self._is_in_handler and job.can_query:
                self._server = probes.identify_once(job.raw, job.raw.run)
            self._server = self._server or self._ask_elsewhere(probes.identify)
            return self._server

    @property
    def _is_in_handler(self) -> bool:
        """Whether the job's transaction stays open during a question. Another thread cannot delay its commit."""
        return self._transaction.guard.phase is Phase.HANDLER or threading.get_ident() == self._transaction.thread_id

    def _ask_elsewhere[T](self, probe: Callable[[probes.Run], T]) -> T:
        with self._transaction.database.begin("probe") as session:
            return probe(lambda sql: list(session.connection().exec_driver_sql(sql)))

    def prepare_fork(self) -> None:
        """Find out what a child will need in order to check its own connections."""
        job = self._transaction
        with suppress(Exception):  # a failed probe must not fail the handler's fork
            self._pid = job.raw.run("SELECT pg_backend_pid()")[0][0] if job.can_query else get_backend_pid(job.raw)
            self.identify()
