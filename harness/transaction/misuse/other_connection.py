"""Check what a handler does on a connection other than its job's, by asking both servers."""

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from harness.db.dbapi import batching
from harness.db.dbapi.cursors import get_text
from harness.db.dbapi.drivers import TxStatus, get_status, unwrap
from harness.db.errors import LOCK_NOT_AVAILABLE
from harness.db.statements import inspect_sql, mentions
from harness.transaction.log_handlers import IN_LOG_HANDLER
from harness.transaction.misuse import probes
from harness.transaction.misuse.bookkeeping import find_target, is_bookkeeping
from harness.transaction.misuse.detector import MisuseDetector
from harness.transaction.misuse.foreign_locks import EARLY_UNLOCK, ForeignLocks
from harness.transaction.misuse.other_vendors import Durability, OtherVendor
from harness.transaction.misuse.probes import DryRunResult, Locks
from harness.transaction.misuse.reporter import find_caller
from harness.transaction.transaction import JobTransaction

STALE_READS_ALLOWED: ContextVar[bool] = ContextVar("harness_stale_reads", default=False)
#: Jobs are being enqueued under IDs of the caller's choice, so a retry adds none.
_HAS_OWN_IDS: ContextVar[bool] = ContextVar("harness_own_ids", default=False)
#: The number of comparisons in which a statement's results must differ. One could be due to a concurrent commit.
_COMPARISONS = 3
_CONNECTED = (TxStatus.IDLE, TxStatus.BUSY, TxStatus.OPEN, TxStatus.FAILED)
#: Stands for the parameters of `executemany()`, which allow no dry run.
MANY = object()
THREAD_WRITE = (
    "wrote from another thread, outside the job's transaction, so a retry would repeat the write. Write in the "
    "handler's thread, use once() or job.outside_transaction() in the other one, or pass atomic=False."
)
_CHILD_WRITE = (
    "wrote through {}, outside the job's transaction, so a retry would repeat the write. Write in the handler's "
    "process, guard the write with once(), hand it to the child inside job.outside_transaction(), or pass atomic=False."
)
_SAME_DATABASE = (
    "wrote through {}, outside the job's transaction, so a retry would repeat the write. Use the connection given as "
    'Harness(app, sessions=...) or database="django" (an asyncio engine needs an async def job), mark the write as '
    "intended with job.outside_transaction(), or pass atomic=False."
)
_OTHER_DATABASE = (
    "wrote through {}, outside the job's transaction, so a retry would repeat the write. It went to another database: "
    "list that in once_databases= and guard the write with once(), or mark it as intended with "
    "job.outside_transaction()."
)
_NOT_POSTGRESQL = (
    "wrote through {}, outside the job's transaction, so a retry would repeat the write. If that is safe, as for an "
    "upsert, mark it as intended with job.outside_transaction(). Otherwise declare effects='external'."
)
_STALE_READ = (
    "read {} through {} after writing to it. That connection cannot see the job's uncommitted writes. Read through "
    "the job's connection, accept stale data with job.allow_stale_reads(), or pass atomic=False."
)


@contextmanager
def allow_stale_reads() -> Iterator[None]:
    """Let the block read, through other connections, what the job has written."""
    with STALE_READS_ALLOWED.set(True):
        yield


@contextmanager
def allow_enqueue(*, has_own_ids: bool) -> Iterator[None]:
    """Let the block write jobs to the inbox through any connection, if they are deduplicated."""
    with _HAS_OWN_IDS.set(has_own_ids):
        yield


@dataclass(slots=True)
class OtherConnection:
    """A DBAPI connection that is not part of the observed transaction.

    Attributes:
        name: Describes it in messages.
        vendor: Describes its database, unless that is PostgreSQL.
        is_replica: The application has declared it a copy of the job's database.
        thread_context: If it belongs to a thread that the handler has started, the handler's context at that time.
    """

    detector: MisuseDetector
    raw: Any
    name: str
    vendor: OtherVendor | None = None
    is_replica: bool = False
    thread_context: Context | None = None

    def __post_init__(self) -> None:
        if self.transaction.is_inherited:
            self.name += " in a child process"
        elif threading.get_ident() != self.transaction.thread_id:
            self.name += " in another thread"

    @property
    def transaction(self) -> JobTransaction:
        return self.detector.transaction

    def send[T](self, sql: str, parameters: Any, execute: Callable[[], T]) -> T:
        """Call `execute` to send `sql`. Raises TransactionRefused for a write or a stale read, before it commits."""
        traits = inspect_sql(sql)
        if _HAS_OWN_IDS.get() and mentions(sql, "inbox"):
            return execute()
        if self.vendor is not None:
            self._check_vendor_statement(self.vendor, sql)
            return execute()
        if self.thread_context is not None:
            return self._send_in_thread(sql, parameters, execute)
        if traits.writes:
            self._reject_write(find_target(sql))
        elif traits.releases_lock:
            self._check_unlock()
        elif traits.is_query and self._can_query:
            result = self._send_query(sql, parameters, execute)
            if traits.takes_advisory_lock and self._is_job_database():
                self._note_advisory_lock(until_close="advisory_lock" in traits.code)
            return result
        return execute()

    def needs_job_rows(self, sql: str, parameters: Any, *, uses_written_table: bool) -> bool:
        """Return whether a statement that changes or locks rows would miss those of the job here, or wait for them.

        It gets a dry run on both connections. Where that is impossible, the answer is `uses_written_table`.
        """
        if not self.transaction.guard.tripwire.support.has_plpgsql or (text := self._bind(sql, parameters)) is None:
            return uses_written_table
        for _ in range(_COMPARISONS):
            here = probes.dry_run(self._run, text)
            if not (uses_written_table or here.error):
                return False
            in_job = self.detector.inspector.ask(partial(probes.dry_run, self.transaction.raw.run, text))
            if in_job is not None and not _misses_rows(here, in_job):
                return False
        return True

    def _is_stale(self, sql: str, parameters: Any) -> bool:
        """Return whether a query gives other rows here than in the job's transaction."""
        if inspect_sql(sql).locks:  # repeating it would take them on both connections
            return True
        text = self._bind(sql, parameters)  # the job's driver may be another one
        query = (sql, parameters) if text is None else (text, None)
        read_in_job = partial(probes.read_digest, self.transaction.raw.dbapi, *query)
        digests = (probes.read_digest(self.raw, *query) for _ in range(_COMPARISONS))
        return not any(here and here == self.detector.inspector.ask(read_in_job) for here in digests)

    def _bind(self, sql: str, parameters: Any) -> str | None:
        """Return `sql` with its parameters filled in, which asyncio drivers cannot do."""
        with suppress(Exception), closing(batching.open_cursor(self.raw)) as cursor:  # drivers differ in their errors
            return get_text(cursor.mogrify(sql, parameters), self.raw)
        return None

    def has_written(self, sql: str) -> bool:
        """Return whether the statement that was just sent, or a function that it called, has written."""
        traits = inspect_sql(sql)
        if traits.writes:
            return True
        may_ask = traits.calls_function and self._identify() is not None and get_status(self.raw) == TxStatus.OPEN
        return may_ask and bool(self._read_locks(always=False).written)

    def check_commit(self) -> None:
        """Raise TransactionRefused if the open transaction has written."""
        is_open = self._can_query and get_status(self.raw) == TxStatus.OPEN
        if is_open and (written := self._read_locks(always=False).written):
            self._reject_write(written)

    @property
    def _can_query(self) -> bool:
        with suppress(AttributeError):  # another driver
            return self.vendor is None and get_status(self.raw) in (TxStatus.IDLE, TxStatus.OPEN)
        return False

    def _send_in_thread[T](self, sql: str, parameters: Any, execute: Callable[[], T]) -> T:
        """Let a thread work in transactions of its own, as long as it does not need the job's uncommitted writes."""
        traits = inspect_sql(sql)
        inspector = self.detector.inspector
        if traits.writes:
            self._reject_write(find_target(sql))
        if not self._can_query:
            return execute()
        if not (written := inspector.find_written_tables()):
            may_write = traits.is_query and traits.calls_function and not traits.writes
            return self._send_query(sql, parameters, execute) if may_write else execute()
        if parameters is MANY or not traits.touches_rows:
            return self._send_query(sql, parameters, execute) if traits.is_query else execute()
        is_written = any(mentions(sql, table) for table in written)
        if self._is_job_database() and self.needs_job_rows(sql, parameters, uses_written_table=is_written):
            self.detector.reporter.reject(
                "used rows in another thread that the job has written. That thread's connection cannot see them, or "
                "would wait for them. Use them in the handler's thread, or pass atomic=False.",
            )
        return execute()

    def _send_query[T](self, sql: str, parameters: Any, execute: Callable[[], T]) -> T:
        server = self._identify()
        inspector = self.detector.inspector
        if server is None:
            return execute()
        has_job_tables = self.is_replica or server.database == inspector.identify().database
        if not (has_job_tables or inspect_sql(sql).calls_function):
            return execute()
        is_allowed = STALE_READS_ALLOWED.get() or (self.thread_context and self.thread_context.get(STALE_READS_ALLOWED))
        unseen = inspector.find_written_tables() if has_job_tables and not is_allowed else frozenset()
        may_be_stale = unseen is None or bool(unseen)
        if server.is_standby and not may_be_stale:
            return execute()
        is_open = get_status(self.raw) == TxStatus.OPEN
        before = self._read_locks(always=may_be_stale) if is_open else Locks()
        with self._in_transaction(is_open):
            result = execute()
            after = self._read_locks(always=may_be_stale)
            if wrote := after.written - before.written:
                self._reject_write(wrote)
            overlap = after.read if unseen is None else after.read & unseen
            if self.thread_context is not None:  # its own uncommitted writes would make the results differ too
                overlap -= after.written
            stale = [table for table in overlap if table not in before.read or mentions(sql, table)]
            if stale and not self._is_job_database():  # a logical replica, or another database of the same name
                self.detector.reporter.warn(_STALE_READ.format(min(stale), self.name))
            elif stale and (wrote or self._is_stale(sql, parameters)):
                self.detector.reporter.reject(_STALE_READ.format(min(stale), self.name))
        return result

    def _note_advisory_lock(self, *, until_close: bool) -> None:
        if get_status(self.raw) == TxStatus.OPEN or until_close:
            is_held = partial(_has_status, self.raw, _CONNECTED if until_close else (TxStatus.OPEN,))
            if probes.read_advisory_locks(self._run):
                locks = self.detector.foreign_locks = self.detector.foreign_locks or ForeignLocks()
                locks.add(find_caller(), is_held)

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
            with suppress(Exception):  # the first error is the one to report
                self._run("ROLLBACK")
            raise
        self._run("COMMIT")

    def _read_locks(self, *, always: bool) -> Locks:
        return probes.read_locks(self._run) if always or probes.has_transaction_id(self._run) else Locks()

    def _identify(self) -> probes.ServerIdentity | None:
        """Return the connection's database, or None if it only speaks PostgreSQL's protocol."""
        is_supported = self._can_query and _is_supported(unwrap(self.raw))
        return probes.identify_once(self.raw, self._run) if is_supported else None

    def _is_job_database(self) -> bool:
        server = self._identify()
        return self.is_replica or (server is not None and server.follows(self.detector.inspector.identify()))

    def _may_write(self, tables: Collection[str]) -> bool:
        """Return whether a write is not going to be repeated, or may be."""
        is_fenced = self.detector.fenced.get(unwrap(self.raw))
        if (is_fenced and is_fenced()) or not self.transaction.is_repeatable:
            return True
        return IN_LOG_HANDLER.get() or is_bookkeeping(tables) or self._is_declared_effect()

    def _check_vendor_statement(self, vendor: OtherVendor, sql: str) -> None:
        durability = vendor.note_statement(sql)
        if durability is Durability.none or self._may_write(find_target(sql)):
            return
        if durability is Durability.lasting:
            self.detector.reporter.reject(_NOT_POSTGRESQL.format(self.name))
        self.detector.reporter.warn(_NOT_POSTGRESQL.format(self.name))

    def _reject_write(self, tables: Collection[str]) -> None:
        if self._may_write(tables):
            return
        if self.transaction.is_inherited:
            self.detector.reporter.reject(_CHILD_WRITE.format(self.name))
        elif self.thread_context is not None:
            self.detector.reporter.reject(THREAD_WRITE)
        elif self._is_job_database():
            self.detector.reporter.reject(_SAME_DATABASE.format(self.name))
        else:
            self.detector.reporter.reject(_OTHER_DATABASE.format(self.name))

    def _is_declared_effect(self) -> bool:
        """Return whether `effects=` covers a write here. It does not if the job has a connection for that write."""
        transaction = self.transaction
        return transaction.declares_effects and not (transaction.is_on_app_connection and self._is_job_database())

    def _check_unlock(self) -> None:
        # Nothing is raised here: in a `finally` block that would replace the handler's own exception.
        if self.detector.inspector.has_uncommitted_writes():
            self.detector.reporter.report(EARLY_UNLOCK.format(self.name))
        self.detector.foreign_locks = None

    def _run(self, sql: str) -> list[Any]:
        with closing(batching.open_cursor(self.raw)) as cursor:
            cursor.execute(sql)
            while batching.is_psycopg(self.raw) and cursor.nextset():
                pass
            return list(cursor.fetchall()) if cursor.description else []


def _misses_rows(here: DryRunResult, in_job: DryRunResult) -> bool:
    """Return whether a write lacks rows of the job, or waits for them. It may also use rows that the job cannot."""
    if in_job.error:
        return here.error == LOCK_NOT_AVAILABLE != in_job.error
    return bool(here.error) or here.rows < in_job.rows


def _has_status(raw: Any, expected: tuple[TxStatus, ...]) -> bool:
    return get_status(raw) in expected


def _is_supported(driver: Any) -> bool:
    """Return whether the server is PostgreSQL 13 or later. Redshift and CockroachDB lack the functions."""
    if hasattr(driver, "get_server_version"):
        return bool(driver.get_server_version().major >= 13) and not hasattr(driver.get_settings(), "crdb_version")
    return bool(driver.info.server_version >= 130000) and not driver.info.parameter_status("crdb_version")
