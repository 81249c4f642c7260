"""`JobTransaction`: the transaction that holds a job's fence and its handler's writes."""

import asyncio
import logging
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, TypeVar

from sqlalchemy import Connection, Engine, Executable, Row, text
from sqlalchemy.orm import Session

from harness.core.errors import HarnessError, TransactionRefused
from harness.core.failure import Kind, classify, is_application_file
from harness.db import errors
from harness.db.after_commit import defer_after_commit
from harness.db.borrowed import BorrowedConnection
from harness.db.closures import Snapshot
from harness.db.cursors import CursorOwner
from harness.db.database import Database
from harness.db.direct import DirectSql, wrap_error
from harness.db.drivers import Status, get_status, guard_driver, is_lost, unwrap
from harness.db.errors import DatabaseUnavailable, ErrorKind, causes, sqlstate
from harness.db.explain import explain, explain_abort
from harness.db.guard import ENDED, Guard, Phase
from harness.db.inspector import Inspector
from harness.db.session import WorkSession
from harness.db.session_state import ForeignLocks, KeptLocks, TempTables
from harness.db.statements import Traits
from harness.db.tripwire import Tripwire

log = logging.getLogger("harness")
T = TypeVar("T")

#: The transaction whose handler is running.
CURRENT: ContextVar["JobTransaction | None"] = ContextVar("harness_transaction", default=None)
#: The transaction that the running code has asked to stay out of.
OUTSIDE: ContextVar["JobTransaction | None"] = ContextVar("harness_outside", default=None)
#: The largest timeout that PostgreSQL accepts.
MAX_TIMEOUT_MS = 2**31 - 1
EARLY_UNLOCK = (
    "released an advisory lock on {} before its writes were committed, so the next holder cannot see them. Use lock=, "
    "take the lock on the job's connection, or pass atomic=False."
)
_warned: set[str] = set()


@dataclass(frozen=True, slots=True)
class Committed:
    """PostgreSQL has confirmed the commit."""


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The commit failed with `error`."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class Unknown:
    """The commit was not confirmed. Only the fence can show whether it took place."""

    error: BaseException


@dataclass(slots=True)
class TransactionOptions:
    """The job's part in its transaction.

    Attributes:
        task: The job's name, for messages.
        eager: Whether it may join the caller's transaction.
        shared: Whether several jobs run in the transaction. If it fails, each runs alone.
        on_callback_error: Called with the `Job` and the error when an after-commit callback fails.
    """

    task: str = ""
    defer_commits: bool = False
    eager: bool = False
    on_callback_error: Callable[[Any, Exception], object] | None = None
    shared: bool = False


def current_transaction() -> "JobTransaction | None":
    """Return the transaction of the running handler; None outside a handler and after `job.commit()`."""
    transaction = CURRENT.get()
    return transaction if transaction and transaction.is_joinable and not transaction.guard.read_only else None


def find_caller() -> str:
    """Return the file and line of the innermost frame of application code."""
    greenlet = sys.modules.get("greenlet")
    parent = greenlet and greenlet.getcurrent().parent  # holds the coroutine that awaits an AsyncSession
    for frame in (sys._getframe(1), getattr(parent, "gr_frame", None)):
        while frame is not None and frame.f_code is not JobTransaction.call.__code__:
            if is_application_file(frame.f_code.co_filename):
                return f"{frame.f_code.co_filename}:{frame.f_lineno}"
            frame = frame.f_back
    return "an unknown line"


class JobTransaction(ABC):
    """One job's use of one connection. An adapter supplies the connection; the rules are the same for all.

    Attributes:
        raw: The DBAPI connection.
        engine: Supplies the SQL dialect.
        guard: What has been observed on the connection.
        after_commit: Callbacks to run once the next commit is confirmed.
    """

    raw: Any
    engine: Engine
    _connection: Connection | None = None
    _session: Session | None = None
    #: A soft time limit that has not reached the handler yet.
    _timeout: BaseException | None = None
    session_class: type[Session] = WorkSession
    #: Whether a write that bypasses the transaction fails the job. If not, it is logged.
    strict = True
    #: Whether `resolve` runs coroutines on this transaction's own event loop.
    is_async = False
    django_alias: str | None = None
    #: The `isolation_level` execution option of the application's engine.
    isolation: str | None = None
    #: The job in whose transaction this one runs as a savepoint, through a nested `apply()`.
    enclosing: "JobTransaction | None" = None
    #: The `Job` whose handler or callback is running.
    _job: Any = None
    _holds_fence = False
    #: The job that a worker is running in its main thread, as the prefork and solo pools do.
    in_main_thread: ClassVar["JobTransaction | None"] = None

    def __init__(self, database: Database, options: TransactionOptions) -> None:
        self.database, self.options = database, options
        self.guard = Guard(Tripwire(may_nest=options.eager or database.test_connection is not None))
        self.inspector = Inspector(self.guard, database)
        self.kept_locks, self.temp_tables = KeptLocks(), TempTables()
        self.foreign_locks = ForeignLocks()
        self.after_commit: list[Callable[[], object]] = []
        #: The variables of the queued `after_commit` listeners.
        self.closures: list[Snapshot] = []
        #: Sessions on other connections that the handler has used, and the line of first use.
        self.foreign_sessions: dict[Session, str] = {}
        #: Those of them that had uncommitted changes when the handler's body returned.
        self.uncommitted: set[Session] = set()
        #: In a shared transaction, binds an after-commit callback to the job that is running.
        self.wrap_callback: Callable[[Callable[[], object]], Callable[[], object]] = lambda callback: callback
        self.injected = False
        #: The handler's body has returned, so any error comes from flushing or verifying its writes.
        self.finishing = False
        #: Set after an error that makes the connection unfit for the next job.
        self.discard = False

    @abstractmethod
    def _connect(self) -> CursorOwner:
        """Set `engine` and return the DBAPI connection."""

    @abstractmethod
    def _release(self) -> None:
        """Undo `_connect`, which may have failed halfway."""

    def run(self, body: Callable[[], T]) -> T:
        """Connect, call `body`, and roll back whatever it has not committed. Raises DatabaseUnavailable."""
        self.outer = current_transaction()
        if self.outer is not None and self.outer.strict:
            self.outer.flush()  # this job becomes a savepoint in it
        token, self.raw = CURRENT.set(None), None
        if not self.options.eager and threading.current_thread() is threading.main_thread():
            JobTransaction.in_main_thread = self
        try:
            self._open()
            return body()
        finally:
            self._close()
            CURRENT.reset(token)

    def _open(self) -> None:
        try:
            self.raw = self._connect()
        except HarnessError:
            raise
        except Exception as error:
            raise DatabaseUnavailable(f"cannot connect: {getattr(error, 'orig', error)}") from error
        self.inspector.raw = self.raw
        outer = self.outer
        while outer is not None and unwrap(outer.raw) is not unwrap(self.raw):
            outer = outer.outer
        if outer is not None:
            self.guard.tripwire.enclosing = (*outer.guard.tripwire.enclosing, outer.guard.tripwire)
        self.raw.guard, self.guard.on_statement = self.guard, self._before_statement

    def _close(self) -> None:
        self.guard.leave_handler()
        self.guard.on_statement = None
        if self.inspector.fork is not None and not self.inspector.is_inherited:
            self.inspector.fork.end()
        if JobTransaction.in_main_thread is self:
            JobTransaction.in_main_thread = None
        try:
            try:
                if self.raw is not None:
                    self.rollback()
                if self._connection is not None and isinstance(self.raw, BorrowedConnection):
                    self._connection.close()
            finally:
                self._release()
        except Exception as error:
            log.debug("Could not release the job's connection cleanly: %r", error)

    @property
    def connection(self) -> Connection:
        """SQLAlchemy's view of `raw`."""
        if self._connection is None:
            self._connection = self.raw.connect(self.engine)
        return self._connection

    @property
    def session(self) -> Session:
        """Runs the harness's own statements. Created on demand: most jobs on an application's connection need none."""
        if self._session is None:
            self._session = self.session_class(self.connection, expire_on_commit=False)
        return self._session

    def begin(self) -> DirectSql:
        """Return a `DirectSql` for the harness's statements. The first statement opens the transaction."""
        if self._session is not None:
            self._session.connection()  # SQLAlchemy's `begin` listeners precede the fence
        self.guard.begin()
        self._holds_fence = True
        return DirectSql(self.raw, self.engine, lambda: self.session)

    def execute(self, statement: Executable) -> Sequence[Row[Any]]:
        """Run a statement in the transaction and return its rows."""
        result = self.session.connection().execute(statement)
        return result.all() if result.returns_rows else ()

    def call(self, handler: Callable[[Any, Any], T], job: Any) -> T:
        """Call `handler(session, job)` under the guard, flush its changes and verify that they can be committed.

        On an application's connection `session` may be None: a handler that needs one calls `inject`.
        """
        token, self._job = CURRENT.set(self), job
        try:
            with guard_driver(self.raw, self.guard):
                self.resume()
                result = handler(self._session, job)
                self.finish()
                self._settle(implicit=True)
            self._verify()
            self._check_foreign_sessions()
            return result
        except Exception as error:
            if (explained := self.explain(error)) is not error:
                raise explained from error
            raise
        finally:
            self._leave_handler()
            CURRENT.reset(token)

    def _leave_handler(self) -> None:
        with self.inspector.lock:
            self.guard.leave_handler()

    def call_shared(self, handler: Callable[[Session, Any], T], job: Any) -> T:
        """Like `call`, for one of several jobs in this transaction. The job gets a session of its own."""
        main, options = self.session, self.connection.get_execution_options()
        self._session = self.session_class(
            self.connection, expire_on_commit=False, join_transaction_mode="rollback_only"
        )

        def call_and_commit(session: Session, job: Any) -> T:
            result = handler(session, job)
            self.finish()
            defer_after_commit(session, self.after_commit, self.closures)
            Session.commit(session)  # runs before_commit listeners, but does not reach the connection
            return result

        try:
            earlier, result = len(self.after_commit), self.call(call_and_commit, job)
            self.after_commit[earlier:] = map(self.bind_callback, self.after_commit[earlier:])
            return result
        finally:
            self._session, self.connection._execution_options = main, options

    def bind_callback(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Tie an after-commit callback to the job that is running."""
        job, wrapped = self._job, self.wrap_callback(callback)

        def run() -> object:
            self._job = job
            return wrapped()

        return run

    def limit_idle_time(self, seconds: float) -> None:
        """Set `idle_in_transaction_session_timeout` for this transaction."""
        timeout = int(min(seconds * 1000, MAX_TIMEOUT_MS))
        self.session.connection()
        self.raw.watch(partial(self.raw.run, f"SET LOCAL idle_in_transaction_session_timeout = {timeout}"))

    @property
    def is_used(self) -> bool:
        """Whether the handler has done anything that depends on the commit."""
        return bool(self.guard.seen.statements or self.after_commit) or get_status(self.raw) == Status.OPEN

    @property
    def is_joinable(self) -> bool:
        """Whether application code is running in this transaction."""
        return self.guard.active and not self.inspector.is_inherited

    @property
    def is_unfit(self) -> bool:
        """Whether the application's connection must be closed. A failed job may have left an advisory lock on it."""
        seen = self.guard.seen
        return self.discard or (seen.session_changed and not self.guard.committed) or seen.made_temp

    def pause(self) -> None:
        """Take the transaction back from the handler for `job.commit()` or `job.checkpoint()`."""
        if self._in_savepoint():
            raise TransactionRefused(
                "job.commit() and job.checkpoint() cannot be called inside begin_nested() or atomic(). Call them after "
                "that block."
            )
        self.finish()
        self._settle(implicit=False)
        self._verify()
        self._leave_handler()
        self.inspector.forget_writes()
        self.finishing = False

    def resume(self, *, read_only: bool = False) -> None:
        """Hand the transaction to the handler, when it starts or after it has requested a commit."""
        self._set_tripwire()
        self.guard.enter_handler(read_only=read_only)
        if read_only:
            self.execute(text("SET TRANSACTION READ ONLY"))

    def _set_tripwire(self) -> None:
        if not self.guard.ended and (opening := self.guard.tripwire.take_opening()):
            self.raw.run(*opening)

    def commit(self, *, final: bool = True) -> Committed | RolledBack | Unknown:
        """Commit, then run the after-commit callbacks. Without `final`, the handler continues afterwards."""
        guard, token = self.guard, CURRENT.set(self)
        guard.start_commit()
        try:
            self._check_callbacks()
            self.kept_locks.hand_over(self.raw.run)
            self._send_commit()
            if not guard.committed:
                raise errors.CommitRolledBack("The job's connection was replaced before its COMMIT.")
        except Exception as error:
            if not guard.committed:
                self.discard |= is_lost(self.raw)
                return Unknown(error) if is_lost(self.raw) else RolledBack(self.explain(error))
            self.report_callback_error(error)
            Session.close(self.session)
        finally:
            guard.leave_handler()
            CURRENT.reset(token)
        while self.closures:
            self.closures.pop().settle()
        if self.enclosing is not None:
            self.enclosing.guard.note_write()
            self.enclosing.after_commit += self.after_commit
            self.after_commit.clear()
        while self.after_commit:
            try:
                self.after_commit.pop(0)()
            except Exception as error:
                self.report_callback_error(error)
        return Committed()

    def _check_callbacks(self) -> None:
        """Fail unless the callbacks will see their own globals. Jobs that share the transaction then run alone."""
        for snapshot in self.closures:
            if name := snapshot.find_changed_global(by_anyone=self.options.shared):
                raise TransactionRefused(
                    f"Job {self.options.task} has an after-commit callback that reads the global {name}, and changed "
                    "it afterwards. In a job the callback runs at the end, and would see the new value. Pass the value "
                    "as an argument, use a ContextVar, or pass atomic=False."
                )

    def _send_commit(self) -> None:
        if self._session is not None:
            self._session.connection()
            Session.commit(self._session)
            return
        try:
            self.raw.commit()
        except self.engine.dialect.loaded_dbapi.Error as error:
            raise wrap_error(self.raw, self.engine, error) from error

    def rollback(self) -> None:
        """Roll back whatever is open."""
        self.guard.reset()
        self.after_commit.clear()
        try:
            self._give_up_locks()
            if (session := self._session) is not None and (session.in_transaction() or session.identity_map):
                Session.close(session)
            if self._connection is None or not self._connection.invalidated:
                self.raw.rollback()  # SQLAlchemy does not roll back after a failed COMMIT
        except Exception:
            self.discard = True
        self.guard.reset()

    def _give_up_locks(self) -> None:
        """Release the kept advisory locks while a pooler still assigns their connection to this job."""
        if not self.kept_locks:
            return
        self.discard = True
        with suppress(Exception):
            if get_status(self.raw) == Status.FAILED and not self.options.eager and not self.database.test_connection:
                self.raw.run("ROLLBACK AND CHAIN")
            self.kept_locks.hand_over(self.raw.run)

    def explain(self, error: BaseException) -> BaseException:
        """Return an error that names the fix if the job's transaction is the cause of `error`, else `error`."""
        explained = explain(self.guard, error, is_writable=self._is_writable)
        if explained is None and self._has_ended_unnoticed() and not isinstance(error, TransactionRefused):
            explained = TransactionRefused(ENDED)  # what followed may have been committed, so it must not be retried
        if explained is not None:
            explained.__cause__ = error
        return explained or error

    @property
    def _is_writable(self) -> bool:
        return self._holds_fence or self.guard.seen.asked_for_read_only

    def _has_ended_unnoticed(self) -> bool:
        """Return whether the handler has ended the transaction on the driver's object or through its cursor."""
        guard = self.guard
        is_open = guard.phase is Phase.HANDLER and guard.tripwire.is_set and not guard.ended
        return is_open and get_status(self.raw) == Status.IDLE

    def classify(self, error: BaseException) -> ErrorKind:
        """Determine what an error means for this transaction. Call it before rolling back."""
        code = next(filter(None, map(sqlstate, causes(error))), "")
        ours = any(cause is self.guard.error for cause in causes(error))  # the handler may use other databases
        if is_lost(self.raw):
            self.discard = True
            return ErrorKind.DISCONNECTED
        if code == errors.LOCK_NOT_AVAILABLE:
            return ErrorKind.LOCK_TIMEOUT
        if code in errors.RETRYABLE_SQLSTATES:
            return ErrorKind.RETRYABLE
        if any(map(self.guard.tripwire.was_denied, causes(error))):
            self.discard = True  # the retry looks the privileges up again
        cannot_write = ours and code in errors.CANNOT_WRITE_SQLSTATES and not isinstance(error, TransactionRefused)
        if cannot_write or any(map(self.guard.tripwire.was_removed, causes(error))):
            self.discard = True
            return ErrorKind.READ_ONLY
        return ErrorKind.OUT_OF_RESOURCES if ours and code.startswith("53") else ErrorKind.OTHER

    # Called from inside the handler.

    @property
    def handle(self) -> Any:
        """The session that `enqueue` needs in order to write in this transaction."""
        return self.session

    def inject(self, session_type: type | None = None) -> Any:
        """Return the value of the handler's session parameter, which is annotated `session_type`."""
        self.injected = True
        return self.session

    def configure(self, hook: Callable[[Session], object]) -> None:
        """Call a hook whose `SET LOCAL` statements apply to the whole transaction."""
        with self.guard.configuring():
            hook(self.session)

    def send(self, sql: str, parameters: Any, execute: Callable[[], T]) -> T:
        """Call `execute`, which sends the handler's `sql` on the job's connection through a cursor of Django."""
        result: T = self.raw.send(sql, parameters, execute)
        return result

    def outside(self) -> AbstractContextManager[object]:
        """Return a context manager that keeps the block's statements off the job's connection."""
        return nullcontext()

    def resolve(self, awaitable: Awaitable[T]) -> T:
        """Run the coroutine that a handler returned to completion."""

        async def wait() -> T:
            return await awaitable

        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # leaves the thread's own loop in place
            return runner.run(wait())

    def find_nested_session(self) -> Session | None:
        """Return an application session that is inside `begin_nested()`, whose SAVEPOINT may not have been sent yet."""
        return None

    def write(self, statements: Callable[[], object]) -> None:
        """Run statements on `session` now or, if a coroutine is the caller, before the handler's next statement."""
        statements()

    def invoke(self, operation: Callable[[], None]) -> Any:
        """Run a blocking operation for the handler. An async transaction returns an awaitable instead."""
        operation()

    def flush(self) -> None:
        """Send the handler's pending ORM changes."""
        if self._session is not None:
            self._session.flush()

    def finish(self) -> None:
        """Make the handler's writes so far part of the next commit. Closing a session no longer discards them."""
        self.finishing = True
        self._keep_writes()
        self.uncommitted.update(filter(has_changes, self.foreign_sessions))

    def note_session(self, session: Session) -> None:
        """Record that the handler has started to use a session of its own."""
        if session not in self.foreign_sessions:
            self.foreign_sessions[session] = find_caller()

    def _verify(self) -> None:
        """Raise TransactionRefused unless a COMMIT would keep everything that the handler wrote."""
        guard = self.guard
        if where := self.foreign_locks.find_released():
            self.report(EARLY_UNLOCK.format("another connection"), fatal=True, where=where)
        if guard.violation is not None:
            raise guard.violation
        if self.inspector.fork is not None and (violation := self.inspector.fork.read_violation()):
            raise TransactionRefused(violation)
        with self.inspector.lock:  # a thread's question makes the connection look busy
            status = get_status(self.raw)
        if status == Status.FAILED:
            raise explain_abort(guard, is_writable=self._is_writable)
        if guard.ended or (status != Status.OPEN and (guard.seen.statements or guard.tripwire.is_set)):
            if guard.error is not None and guard.tripwire.has_rejected_commit(guard.error):
                raise explain_abort(guard, is_writable=self._is_writable)
            raise TransactionRefused(ENDED + guard.describe_error())

    def report(self, problem: str, *, fatal: bool, where: str = "") -> TransactionRefused | None:
        """Report unsafe handler code with its task and line. If `fatal`, the job fails; otherwise it is logged once."""
        message = f"Job {self.options.task} at {where or find_caller()} {problem}"
        if fatal:
            error = TransactionRefused(message)
            self.guard.note_violation(error)
            if self.inspector.fork is not None and self.inspector.is_inherited:
                self.inspector.fork.write_violation(message)
            return error
        if message not in _warned:
            _warned.add(message)
            log.warning("%s", message)
        return None

    def reject(self, problem: str, *, fatal: bool, where: str = "") -> None:
        """Like `report`, but raise a fatal problem immediately."""
        if error := self.report(problem, fatal=fatal, where=where):
            raise error

    def _keep_writes(self) -> None:
        self.flush()

    def _settle(self, *, implicit: bool) -> None:
        """Commit the application's open sessions into the job. `implicit`: the handler has not asked for it."""
        return

    def _in_savepoint(self) -> bool:
        return self._session is not None and self._session.in_nested_transaction()

    def _has_unflushed_changes(self) -> bool:
        return self._session is not None and has_changes(self._session)

    def has_uncommitted_writes(self) -> bool:
        """Return whether the handler has made changes that other connections cannot see yet."""
        return self.guard.seen.wrote or self._has_unflushed_changes() or bool(self.inspector.read_locks().written)

    def _before_statement(self, sql: str, traits: Traits) -> None:
        tripwire = self.guard.tripwire
        if self.guard.phase is Phase.HANDLER and not (tripwire.is_set or traits.sets_isolation):
            tripwire.is_due = True  # an external job's transaction begins here
            self._set_tripwire()
        tripwire.may_fire = tripwire.is_set and traits.only_checks_constraints and self.inspector.can_ask
        if traits.writes:
            self.foreign_locks.note_write()
        if traits.releases_lock or self.temp_tables.is_concerned(traits):
            with self.inspector.lock:
                if self.inspector.can_ask:
                    self._check_session_state(sql, traits)

    def _check_session_state(self, sql: str, traits: Traits) -> None:
        if traits.releases_lock and self.has_uncommitted_writes():
            self._keep_locks()
        if table := self.temp_tables.find_leftover(sql, traits, self.raw.run, in_block=self._is_in_block):
            self.reject(
                f"used the temporary table {table} again, which still has its rows: its ON COMMIT action waits for the "
                "job's commit. TRUNCATE it first, or pass atomic=False.",
                fatal=True,
            )

    @property
    def _is_in_block(self) -> bool:
        """Whether the handler is in what a plain task would commit as one transaction."""
        return True

    def _keep_locks(self) -> None:
        self.kept_locks.keep(self.raw.run)

    def leave_to_parent(self) -> None:
        """Keep this process, which the handler has just forked, off the job's connection."""
        self.inspector.leave_to_parent()

    def _check_foreign_sessions(self) -> None:
        for session in self.uncommitted:
            self.reject(
                "changed objects in a session outside the job's transaction and did not commit them. Pass that "
                "session's factory as Harness(app, sessions=...), or write through the injected session.",
                fatal=self.strict or self.injected,
                where=self.foreign_sessions[session],
            )

    def raise_pending_timeout(self) -> None:
        """Raise a soft time limit that fired during a commit in the middle of the handler."""
        error, self._timeout = self._timeout, None
        if error is not None:
            raise error

    def report_callback_error(self, error: Exception) -> None:
        """Log and record the failure of an after-commit callback."""
        if classify(error).kind is Kind.timed_out:
            self._timeout = error
        message = "An after-commit callback of job %s failed. The job's writes are committed."
        log.error(message, self.options.task, exc_info=error)
        if self.options.on_callback_error is not None:
            with suspended():
                self.options.on_callback_error(self._job, error)


def has_changes(session: Session) -> bool:
    """Return whether a session holds changes that it has not flushed."""
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


@contextmanager
def suspended() -> Iterator[None]:
    """Treat the block as code outside any job: new sessions connect and commit independently."""
    token = CURRENT.set(None)
    try:
        yield
    finally:
        CURRENT.reset(token)


@contextmanager
def outside_transaction() -> Iterator[None]:
    """Like `suspended`, but Django's statements on the job's own alias use another connection too."""
    transaction = CURRENT.get()
    token = OUTSIDE.set(transaction or OUTSIDE.get())
    try:
        with transaction.outside() if transaction and transaction.is_joinable else nullcontext(), suspended():
            yield
    finally:
        OUTSIDE.reset(token)


def _on_fork(action: Callable[[JobTransaction], None]) -> None:
    if (transaction := CURRENT.get()) is not None and transaction.is_joinable:
        action(transaction)


os.register_at_fork(
    before=partial(_on_fork, lambda transaction: transaction.inspector.prepare_fork()),
    after_in_child=partial(_on_fork, lambda transaction: transaction.leave_to_parent()),
)
