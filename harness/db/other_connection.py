"""Check what a handler does on a connection other than its job's, by asking both servers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from harness.db import batching, probes
from harness.db.drivers import Status, get_status, unwrap
from harness.db.probes import Locks
from harness.db.statements import inspect_sql, mentions
from harness.db.transaction import JobTransaction, T

_STALE_READS_ALLOWED: ContextVar[JobTransaction | None] = ContextVar("harness_stale_reads", default=None)


@contextmanager
def allow_stale_reads(transaction: JobTransaction | None) -> Iterator[None]:
    """Let the block read, through other connections, tables that `transaction` has written."""
    token = _STALE_READS_ALLOWED.set(transaction)
    try:
        yield
    finally:
        _STALE_READS_ALLOWED.reset(token)


@dataclass(slots=True)
class OtherConnection:
    """A DBAPI connection that is not part of `transaction`.

    Attributes:
        name: Describes it in messages.
        is_replica: The application has declared it a copy of the job's database.
    """

    transaction: JobTransaction
    raw: Any
    name: str
    is_postgres: bool = True
    is_replica: bool = False

    def send(self, sql: str, execute: Callable[[], T]) -> T:
        """Call `execute` to send `sql`. Raises TransactionRefused for a write or a stale read, before it commits."""
        traits = inspect_sql(sql)
        if traits.writes:
            self._reject_write()
        elif traits.releases_lock:
            self._check_unlock()
        elif traits.is_query and self._can_ask:
            return self._send_query(sql, execute)
        return execute()

    def check_commit(self) -> None:
        """Raise TransactionRefused if the open transaction has written."""
        if self._can_ask and get_status(self.raw) == Status.OPEN and self._read_locks(always=False).written:
            self._reject_write()

    @property
    def _can_ask(self) -> bool:
        with suppress(AttributeError):  # another driver
            return self.is_postgres and get_status(self.raw) in (Status.IDLE, Status.OPEN)
        return False

    def _send_query(self, sql: str, execute: Callable[[], T]) -> T:
        server, inspector = self._identify(), self.transaction.inspector
        if server is None or not (self.is_replica or server.database == inspector.identify().database):
            return execute()
        unseen = frozenset() if _STALE_READS_ALLOWED.get() is self.transaction else inspector.find_written_tables()
        may_be_stale = unseen is None or bool(unseen)
        if server.is_standby and not may_be_stale:
            return execute()
        is_open = get_status(self.raw) == Status.OPEN
        before = self._read_locks(always=may_be_stale) if is_open else Locks()
        with self._in_transaction(is_open):
            result = execute()
            after = self._read_locks(always=may_be_stale)
            if after.written - before.written:
                self._reject_write()
            overlap = after.read if unseen is None else after.read & unseen
            if stale := [table for table in overlap if table not in before.read or mentions(sql, table)]:
                self.transaction.reject(
                    f"read {min(stale)} through {self.name} after writing to it. That connection cannot see the job's "
                    "uncommitted writes. Read through the job's connection, accept stale data with "
                    "job.allow_stale_reads(), or pass atomic=False.",
                    fatal=self.transaction.strict and self._is_job_database(),
                )
        return result

    @contextmanager
    def _in_transaction(self, is_open: bool) -> Iterator[None]:
        """Keep a statement in autocommit mode from committing, and from releasing its locks, until the block ends."""
        if is_open or not self.raw.autocommit:
            yield
            return
        self._run("BEGIN")
        try:
            yield
        except BaseException:
            with suppress(Exception):
                self._run("ROLLBACK")
            raise
        self._run("COMMIT")

    def _read_locks(self, *, always: bool) -> Locks:
        return probes.read_locks(self._run) if always or probes.has_transaction_id(self._run) else Locks()

    def _identify(self) -> probes.Server | None:
        """Return the connection's database, or None if it only speaks PostgreSQL's protocol."""
        is_supported = self._can_ask and _is_supported(unwrap(self.raw))
        return probes.identify_once(self.raw, self._run) if is_supported else None

    def _is_job_database(self) -> bool:
        server = self._identify()
        return self.is_replica or (server is not None and server.follows(self.transaction.inspector.identify()))

    def _reject_write(self) -> None:
        self.transaction.reject(
            f"wrote through {self.name}, outside the job's transaction, so a retry would repeat the write. Use the "
            'connection given as Harness(app, sessions=...) or database="django" (an asyncio engine needs an async def '
            "job), mark the write as intended with job.outside_transaction(), or pass atomic=False.",
            fatal=self.transaction.strict and self._is_job_database(),
        )

    def _check_unlock(self) -> None:
        # Nothing is raised here: in a `finally` block that would replace the handler's own exception.
        if self.transaction.has_uncommitted_writes():
            self.transaction.report(
                f"released an advisory lock on {self.name} before its writes were committed, so the next holder cannot "
                "see them. Use lock=, take the lock on the job's connection, or pass atomic=False.",
                fatal=True,
            )

    def _run(self, sql: str) -> list[Any]:
        cursor = batching.open_cursor(self.raw)
        try:
            cursor.execute(sql)
            return list(cursor.fetchall()) if cursor.description else []
        finally:
            cursor.close()


def _is_supported(driver: Any) -> bool:
    """Return whether the server is PostgreSQL 13 or later. Redshift and CockroachDB lack the functions."""
    if hasattr(driver, "get_server_version"):
        return bool(driver.get_server_version().major >= 13) and not hasattr(driver.get_settings(), "crdb_version")
    return bool(driver.info.server_version >= 130000) and not driver.info.parameter_status("crdb_version")
