"""A job's transaction on the application's own SQLAlchemy engine (`sessions=`).

While the handler runs, the engine's pool returns a view of the job's connection. Every session and connection of that
engine therefore joins the transaction, with its own class, listeners and options, however it was created.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool, Pool, PoolProxiedConnection, PoolResetState

from harness.core.errors import UsageError
from harness.db.after_commit import defer_after_commit
from harness.db.app_sessions import SessionSource
from harness.db.batching import BatchingConnection
from harness.db.borrowed import BorrowedConnection, SavepointConnection, new_savepoint_name
from harness.db.connections import OwnConnection
from harness.db.database import OWN_ISOLATION, Database
from harness.db.drivers import Status, get_status
from harness.db.joined import DISCARDED, JoinedConnection, JoinState
from harness.db.session import StoreSession
from harness.db.transaction import (
    CURRENT,
    Committed,
    JobTransaction,
    RolledBack,
    T,
    TransactionOptions,
    Unknown,
    has_changes,
)

_ENDINGS = ("commit", "rollback", "close")
_ABANDONED = (
    "left changes that it neither committed nor rolled back, which a plain task would discard. With "
    "defer_commits=True, call commit() to keep them or rollback() to drop them."
)


class SessionsTransaction(JobTransaction):
    """A job's transaction that the application's synchronous sessions join."""

    session_class = StoreSession

    def __init__(self, source: SessionSource, database: Database, options: TransactionOptions) -> None:
        super().__init__(database, options)
        self.source, self.engine = source, source.bind.engine
        self.isolation = self.engine.get_execution_options().get("isolation_level")
        #: The application's sessions in this job, and for each a function that detaches it again.
        self._sessions: dict[Session, Callable[[], None]] = {}
        self._injected: Any = None
        self._pooled: Any = None
        self._autocommit = getattr(self.engine.dialect, "_on_connect_isolation_level", None) == "AUTOCOMMIT"
        self._pool = self.engine.pool
        #: The sessions that had uncommitted writes when the handler's body returned, and that no wrapper has ended.
        self._left_open: set[Session] = set()

    def _connect(self) -> BorrowedConnection:
        cleanup = self._cleanup = ExitStack()
        cleanup.enter_context(self.source.context())
        self._set_scoped_session_aside(cleanup)
        intercept_checkouts(self.engine)
        root = self._borrow(cleanup)
        self.state = JoinState(self, root)
        cleanup.callback(self._end_joined)
        return root

    def _end_joined(self) -> None:
        self.state.closed = True
        self._detach_sessions()

    def _release(self) -> None:
        self._cleanup.close()

    def _borrow(self, cleanup: ExitStack) -> BorrowedConnection:
        if isinstance(self.outer, SessionsTransaction) and self.outer.engine.pool is self.engine.pool:
            self.outer.raw.ensure_begun()
            self.outer.state.savepoints.decide_trial()
            self.outer.state.savepoints.run()
            for savepoint in self.outer.state.savepoints.stack[-1:]:
                savepoint.writers.add(self)
            self.enclosing = self.outer
            return SavepointConnection(self.outer.state.root.raw, check_constraints=False)
        if self.database.test_connection is not None:
            return SavepointConnection(self.database.test_connection)
        if isinstance(self.source.bind, Connection) and self.options.eager:
            return SavepointConnection(self.source.bind.connection.dbapi_connection)
        connection = cleanup.enter_context(self._open_connection())
        self._pooled = connection.connection
        if self._pooled.dbapi_connection.autocommit:
            self._autocommit |= self.isolation is None  # an execution option is applied to each view instead
            connection.execution_options(isolation_level=OWN_ISOLATION)
        cleanup.callback(self._discard_if_unfit, connection)
        return BorrowedConnection(self._pooled.dbapi_connection)

    def _open_connection(self) -> Connection:
        return self.engine.connect()

    def _discard_if_unfit(self, connection: Connection) -> None:
        if isinstance(raw := self._pooled.dbapi_connection, OwnConnection):
            raw.reset_due = True
        if self.is_unfit or self.engine.pool is not self._pool:
            connection.invalidate()

    def _set_scoped_session_aside(self, cleanup: ExitStack) -> None:
        """Give the job a new scoped session if the current one has its own connection or belongs to a caller."""
        registry = self.source.registry
        if (
            registry is None
            or not registry.has()
            or not ((previous := registry()).in_transaction() or self.options.eager)
        ):
            return
        registry.clear()
        registry().info.update(previous.info)
        cleanup.callback(registry.set, previous)

    def join(self, pool: Pool) -> PoolProxiedConnection:
        """Return a view of the job's connection, and run the pool's `checkout` listeners for it."""
        joined = JoinedConnection(self.state, autocommit=self._autocommit)
        pooled = joined.checkout(self.engine)
        if self._pooled is not None:
            pooled.info.update(self._pooled.info)
            pool.dispatch.checkout(joined, self._pooled._connection_record, pooled)
        joined.on_close = partial(self._check_in, pool, joined, pooled._connection_record)
        return pooled

    def _check_in(self, pool: Pool, joined: JoinedConnection, record: Any) -> bool:
        """Find out which of a closed view's settings the pool's next user would get. Return False if none."""
        if isinstance(pool, NullPool):
            return False
        if not (pool.dispatch.reset or pool.dispatch.checkin) or get_status(self.raw) != Status.OPEN:
            return True
        # The listeners run under a savepoint that is rolled back, because RESET ALL would undo the job's timeouts.
        state, savepoints = self.state, self.state.savepoints
        with state.exclusive():
            savepoints.decide_trial()
            state.settings.read()
            savepoint, joined.autocommit = savepoints.create(joined, new_savepoint_name()), True
        try:
            with joined.ignoring_endings():
                pool.dispatch.reset(joined, record, PoolResetState(True, False, True))
                pool.dispatch.checkin(joined, record)
            state.settings.read()
        except Exception:  # such as DISCARD ALL, which cannot run in a transaction
            return False
        finally:
            with state.exclusive():
                savepoints.roll_back(savepoints.stack.index(savepoint))
                savepoints.release_top()
                state.settings.invalidate()
        return True

    def note_session(self, session: Session) -> None:
        if session in self._sessions:
            return
        if not self._uses_engine(session):
            super().note_session(session)
            return
        self._sessions[session] = defer_after_commit(session, self.after_commit, self.closures)
        for name in _ENDINGS:  # there is no event before a close, nor for ending a session that has no transaction
            vars(session)[name] = partial(self._end_session, session, name)

    def _uses_engine(self, session: Session) -> bool:
        binds: list[Engine | Connection] = list(
            getattr(session, "binds", vars(session).get("_Session__binds", {})).values()
        )
        with suppress(UnboundExecutionError, AttributeError, TypeError):  # get_bind() may require a mapper
            binds.append(session.get_bind())
        return any(bind.engine.pool is self.engine.pool for bind in binds)

    def _end_session(self, session: Session, method: str) -> None:
        left_open = session in self._left_open and not self.state.privileged
        if left_open:
            self._left_open.discard(session)
        if self.options.defer_commits:
            if left_open and method == "close":
                self._commit_sessions([session], implicit=True)
        elif (method == "close" and has_changes(session)) or (method == "rollback" and self._discards(left_open)):
            self.report(DISCARDED, fatal=True)
        getattr(type(session), method)(session)

    def _discards(self, left_open: bool) -> bool:
        """Return whether a wrapper's rollback comes too late for writes that the job has already kept."""
        may_be_hidden = self.finishing and not self.guard.seen.wrote and not self.state.privileged
        return left_open or (may_be_hidden and bool(self.inspector.read_locks().written))

    def _detach_sessions(self) -> None:
        sessions, self._sessions, self._injected = self._sessions, {}, None
        for session, restore in sessions.items():
            restore()
            for name in _ENDINGS:
                vars(session).pop(name, None)
            with suppress(Exception):
                session.close()

    def call_shared(self, handler: Callable[[Session, Any], T], job: Any) -> T:
        result = super().call_shared(handler, job)
        self._detach_sessions()
        return result

    def inject(self, session_type: type | None = None) -> Any:
        self.injected |= session_type is not None
        if self._injected is None or hasattr(self.source.create, "registry"):  # whose scope may have changed
            self._injected = self.source.create()
        if session_type is not None and not isinstance(self._injected, session_type):
            if hasattr(session_type, "sync_session_class") != self.is_async:
                expected = "an AsyncSession" if self.is_async else "a Session"
                raise UsageError(f"Job {self.options.task} must take {expected} to match the engine of sessions=.")
            self._injected = session_type(self._injected.bind or self.engine, info=self._injected.info)
        return self._injected

    def configure(self, hook: Callable[[Session], object]) -> None:
        session = self.inject()
        with self.state.as_harness():
            super().configure(lambda _: hook(getattr(session, "sync_session", session)))
        self.state.dirty.clear()
        while self.state.savepoints.stack:
            self.state.savepoints.release_top()

    def flush(self) -> None:
        for session in list(self._sessions):
            session.flush()

    def _keep_writes(self) -> None:
        self.flush()
        if self.options.defer_commits and not self.injected:
            self.state.savepoints.decide_trial()
        self._left_open.update(filter(self._has_written, self._sessions))
        if not self.options.defer_commits:  # otherwise a base class may still commit or roll back
            self._settle(implicit=False)

    def _settle(self, *, implicit: bool) -> None:
        self._commit_sessions(list(self._sessions), implicit=implicit)
        if implicit and self.state.dirty:  # a connection without a session
            self._report_abandoned()
        self.state.dirty.clear()
        if self.options.defer_commits:
            self._left_open.clear()

    def _commit_sessions(self, sessions: list[Session], *, implicit: bool) -> None:
        if implicit and any(map(self._has_written, sessions)):
            self._report_abandoned()
        with self.state.as_harness():
            for session in sessions:
                if session.in_transaction():
                    session.commit()

    def _report_abandoned(self) -> None:
        if self.options.defer_commits and not self.injected:
            self.report(_ABANDONED, fatal=True, where="its end")

    def _has_written(self, session: Session) -> bool:
        used = getattr(session.get_transaction(), "_connections", {}).values()
        return any(
            not c.invalidated and not c.closed and c.connection.dbapi_connection in self.state.dirty for c, *_ in used
        )

    def pause(self) -> None:
        super().pause()
        self.state.settings.switch(None)

    def commit(self, *, final: bool = True) -> Committed | RolledBack | Unknown:
        try:
            return super().commit(final=final)
        finally:
            self.state.restart()

    def rollback(self) -> None:
        super().rollback()
        self.state.restart()

    def find_nested_session(self) -> Session | None:
        return next((session for session in reversed(self._sessions) if session.in_nested_transaction()), None)

    def _in_savepoint(self) -> bool:
        return any(session.in_nested_transaction() for session in self._sessions)

    def _has_unflushed_changes(self) -> bool:
        return any(map(has_changes, self._sessions))

    def _keep_locks(self) -> None:
        self.state.savepoints.decide_trial()  # or closing the session would release them
        self.state.savepoints.run()
        super()._keep_locks()


def intercept_checkouts(engine: Engine) -> None:
    """Have the engine's pool return the job's connection inside a job. Idempotent."""
    pool = engine.pool
    if "connect" not in vars(pool):  # no pool event can replace the connection that is checked out
        vars(pool)["connect"] = partial(_check_out, pool)
        if not event.contains(engine, "engine_disposed", intercept_checkouts):  # which creates a new pool
            event.listen(engine, "engine_disposed", intercept_checkouts)
            if engine.dialect.driver == "psycopg2":
                event.listen(engine, "do_connect", _allow_batching)


def _allow_batching(dialect: Any, record: Any, args: list[Any], parameters: dict[str, Any]) -> None:
    parameters.setdefault("connection_factory", BatchingConnection)


def _check_out(pool: Pool) -> PoolProxiedConnection:
    transaction = CURRENT.get()
    if isinstance(transaction, SessionsTransaction) and transaction.is_joinable and transaction.engine.pool is pool:
        return transaction.join(pool)
    return type(pool).connect(pool)
