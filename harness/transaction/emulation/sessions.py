"""Let the application's SQLAlchemy sessions commit, roll back and close inside the job's transaction."""

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.pool import NullPool, Pool, PoolProxiedConnection, PoolResetState

from harness.db.dbapi.drivers import TxStatus, get_status
from harness.transaction.before_commit import flush_as_commit, flush_inside_wrapper, list_listeners_to_precede_flush
from harness.transaction.emulation.after_commit import defer_after_commit, get_queues
from harness.transaction.emulation.joined import DISCARDED, JoinedProxy, JoinState
from harness.transaction.emulation.loaded_values import LoadedValues, may_hold_objects
from harness.transaction.emulation.observer import JobObserver
from harness.transaction.emulation.queued_work import HAS_LISTENERS, list_queued
from harness.transaction.guesses import note_transaction_use
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.routed_writes import list_connections
from harness.transaction.proxy import new_savepoint_name
from harness.transaction.transaction import JobTransaction
from harness.transaction.unflushed import has_changes, list_changes
from harness.transaction.writes import note_reply

_CLOSINGS = ("close", "reset", "invalidate")
_ENDINGS = ("commit", "rollback", *_CLOSINGS)
_ABANDONED = (
    "left changes that it neither committed nor rolled back, which a plain task would discard. With "
    "defer_commits=True, call commit() to keep them or rollback() to drop them."
)
_DROPPED = (
    "called rollback() and continued or returned. That drops every change of the session, including those for earlier "
    "items. To drop one item's changes, make them inside `with session.begin_nested():`. To keep the rollback(), pass "
    "defer_commits=True and commit what should stay."
)


class SessionsObserver(JobObserver):
    """Follows the sessions and connections that have joined the job.

    Args:
        pooled: The job's connection as the application's pool returned it, unless it belongs to a caller.
        autocommit: Whether the pool's connections are in autocommit mode.
        registry: The registry of the application's scoped session, if it has one.
    """

    def __init__(self, transaction: JobTransaction, pooled: Any, *, autocommit: bool, registry: Any = None) -> None:
        super().__init__(transaction)
        self._registry = registry
        #: The sessions that the handler was given. They are the job's, wherever they send their statements.
        self.given: set[Session] = set()
        self._pooled = pooled
        self._autocommit = autocommit
        # The weak proxy avoids a reference cycle.
        self.state = JoinState(weakref.proxy(self), transaction.raw)  # type: ignore[arg-type]
        #: The application's sessions in this job, and for each a function that detaches it again.
        self.sessions: dict[Session, Callable[[], None]] = {}
        #: The sessions that had uncommitted writes when the handler's body returned, and that no wrapper has ended.
        self._left_open: set[Session] = set()
        #: The sessions' transactions whose flush was left to the application's own commit.
        self._unflushed: set[SessionTransaction | None] = set()
        #: What each session had queued for its commit listeners when its latest transaction ended.
        self._queued: dict[Session, set[object]] = {}
        #: The sessions whose transaction has ended since the job's start or checkpoint.
        self._ended: set[Session] = set()
        self.loaded = LoadedValues()
        #: Called before the application commits, rolls back or closes a session.
        self.before_ending: Callable[[Session], None] | None = None

    def join(self, pool: Pool) -> PoolProxiedConnection:
        """Return a view of the job's connection, and run the pool's `checkout` listeners for it."""
        joined = JoinedProxy(self.state, autocommit=self._autocommit)
        joined.on_reply = partial(note_reply, self.transaction)
        pooled = joined.checkout(self.transaction.engine)
        if self._pooled is not None:
            pooled.info.update(self._pooled.info)
            pool.dispatch.checkout(joined, self._pooled._connection_record, pooled)
        joined.on_close = partial(self._check_in, pool, joined, pooled._connection_record)
        return pooled

    def _check_in(self, pool: Pool, joined: JoinedProxy, record: Any) -> bool:
        """Find out which of a closed view's settings the pool's next user would get. Return False if none."""
        if isinstance(pool, NullPool):
            return False
        if not (pool.dispatch.reset or pool.dispatch.checkin) or get_status(self.transaction.raw) != TxStatus.OPEN:
            return True
        # The listeners run under a savepoint that is rolled back, because RESET ALL would undo the job's timeouts.
        state = self.state
        savepoints = self.state.savepoints
        with state.exclusive():
            savepoints.resolve_provisional()
            state.settings.read()
            savepoint = savepoints.create(joined, new_savepoint_name())
            joined.autocommit = True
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

    def adopt_session(self, session: Session, *, is_new: bool = False) -> bool:
        if session in self.sessions:
            if is_new and (queues := get_queues(session)):
                queues.note_begin(session)
            return True
        if not (session in self.given or self._uses_engine(session) or self._is_scoped(session)):
            return False
        if self.transaction.detector:
            get_detector(self.transaction).other_sessions.remove(session)
        queue = self.transaction.callbacks.queue
        self.sessions[session] = defer_after_commit(session, queue, self._snapshots, self._before_expiry, self.report)
        attributes = vars(session)
        for name in _ENDINGS:  # there is no event before a close, nor for ending a session that has no transaction
            attributes[name] = partial(self._end_session, session, name)
        return True

    def owns_session(self, session: Session) -> bool:
        return session in self.sessions or session in self.given

    def _uses_engine(self, session: Session) -> bool:
        by_mapper = getattr(session, "binds", vars(session).get("_Session__binds", {}))
        binds: list[Engine | Connection] = list(by_mapper.values())
        if session.bind is not None:
            binds.append(session.bind)
        with suppress(Exception):  # the application's get_bind() may require a mapper, a shard or a tenant
            binds.append(session.get_bind())
        return any(bind.engine.pool is self.transaction.engine.pool for bind in binds)

    def _is_scoped(self, session: Session) -> bool:
        with suppress(RuntimeError):  # there is no current scope
            if self._registry is not None and self._registry.has():
                return get_sync_session(self._registry()) is session
        return False

    def adopt_given(self) -> None:
        """Take over the given sessions that were first used where the job could not see it, as in a thread."""
        for session in self.given:
            if session not in self.sessions and session.in_transaction():
                self.adopt_session(session)

    def _end_session(self, session: Session, method: str) -> None:
        if not self.state.privileged:
            may_discard = method != "commit" and session.in_transaction()
            note_transaction_use(discards=may_discard and (has_changes(session) or self._has_written(session)))
            if self.before_ending is not None:
                self.before_ending(session)
        left_open = session in self._left_open and not self.state.privileged
        if left_open:
            self._left_open.discard(session)
        if self.options.defer_commits:
            if left_open and method in _CLOSINGS:
                self._commit_sessions([session], implicit=True)
        elif (method in _CLOSINGS and has_changes(session)) or (method == "rollback" and self._discards(left_open)):
            self.report(DISCARDED)
        getattr(type(session), method)(session)
        if method == "commit":
            return
        if queues := get_queues(session):
            queues.note_rollback(session)
        self._note_ending(session)
        if method in _CLOSINGS and not self.state.privileged:
            self.restore_returned()

    def check_rollback(self, session: Session) -> None:
        """Check a rollback of any spelling, while the session still has its changes. A failed flush raises instead."""
        if session not in self.sessions:
            return
        is_whole = not (session.in_nested_transaction() or session._flushing)
        if is_whole and not (self.options.defer_commits or self.state.privileged) and self._drops_changes(session):
            self.report(_DROPPED)

    def _drops_changes(self, session: Session) -> bool:
        """Return whether a rollback drops unflushed changes, other than those that a wrapper's failed call has left."""
        return bool(list_changes(session).difference(*(call.left for call in self.transaction.changes.calls)))

    def _before_expiry(self, session: Session) -> None:
        self._note_ending(session)
        # The application's own commit expires objects, as in a plain task.
        if self.state.privileged and session.identity_map:
            self.loaded.save(session)
            self.loaded.has_written |= self.guard.seen.wrote

    def restore_returned(self, *, only_models: bool = False) -> None:
        """Undo the expiry that the harness's commits have caused, if the job's result may contain ORM objects."""
        if self.loaded and may_hold_objects(self.transaction.returned):
            self.loaded.restore(only_models=only_models)

    def _discards(self, left_open: bool) -> bool:
        """Return whether a wrapper's rollback comes too late for writes that the job has already kept."""
        may_be_hidden = self.transaction.finishing and not self.guard.seen.wrote and not self.state.privileged
        return left_open or (may_be_hidden and bool(self.inspector.read_locks().written))

    def detach_sessions(self) -> None:
        """Close the sessions, and undo the changes that were made to them."""
        self.adopt_given()
        self.given.clear()
        self._queued.clear()
        self._ended.clear()
        self.loaded = LoadedValues()
        sessions, self.sessions = self.sessions, {}
        for session, restore in sessions.items():
            restore()
            attributes = vars(session)
            for name in _ENDINGS:
                attributes.pop(name, None)
            with suppress(Exception):  # the job's transaction has ended, and the other sessions have yet to be closed
                session.close()

    def disconnect(self) -> None:
        """Make the job's sessions and connections unusable, before its connection returns to the pool."""
        self.state.closed = True
        self.state.root.before_send = None
        self.detach_sessions()

    def note_nested_job(self, nested: JobTransaction) -> None:
        """Record that another job is about to run as a savepoint in this one, and may write."""
        savepoints = self.state.savepoints
        savepoints.resolve_provisional()
        savepoints.run()
        for savepoint in savepoints.stack[-1:]:
            savepoint.writers.add(nested)

    def keep_configuration(self) -> None:
        """Protect the work of a configuration hook from the handler's rollbacks."""
        self.state.dirty.clear()
        while self.state.savepoints.stack:
            self.state.savepoints.release_top()

    def flush_before_commit(self, *, in_wrapper: bool) -> None:
        """Flush the sessions, without hiding their changes from `before_commit` listeners."""
        self.adopt_given()
        for session in list(self.sessions):
            if not session.in_transaction():  # any change would have begun one
                continue
            is_ours_to_commit = self.transaction.injected or self.options.external
            if not self.options.defer_commits or (is_ours_to_commit and not in_wrapper):
                flush_as_commit(session, self.state.as_harness)
            elif is_ours_to_commit:
                flush_inside_wrapper(session, self.options.task)
            elif list_listeners_to_precede_flush(session):  # a base class decides whether they run
                self._unflushed.add(session.get_transaction())
                self._left_open.add(session)
            else:
                session.flush()

    def finish(self) -> None:
        if self.options.defer_commits and not self.transaction.injected:
            self.state.savepoints.resolve_provisional()
        if self.state.dirty:
            self._left_open.update(filter(self._has_written, self.sessions))
        if not self.options.defer_commits:  # otherwise a base class may still commit or roll back
            self.settle(implicit=False)

    def forget_queued(self) -> None:
        """Record that the listeners of the job's commit have run, so that only later work needs another call."""
        self._queued = {session: list_queued(session, with_values=True) for session in self.sessions}
        self._ended.clear()

    def _note_ending(self, session: Session) -> None:
        self._queued[session] = list_queued(session, with_values=False)
        self._ended.add(session)

    def _begin_for_queued(self) -> None:
        """Give the job something to commit in each session that has work for its listeners, but ran no statement."""
        sessions = {*self.sessions, *self.given}
        if self._registry is not None:
            with suppress(RuntimeError):  # there is no current scope
                if self._registry.has():
                    sessions.add(get_sync_session(self._registry()))
        for session in sessions:
            if session.in_transaction():
                continue
            queued = list_queued(session, with_values=session not in self._ended)
            if queued and not (self.transaction.injected and session in self.given):
                queued.remove(HAS_LISTENERS)  # a plain task commits the job's own session, but need not commit others
            if queued and queued.difference(self._queued.get(session, ())):
                session.begin()

    def settle(self, *, implicit: bool) -> None:
        is_left_to_handler = implicit and self.options.defer_commits and not self.transaction.injected
        if not (is_left_to_handler or self.guard.read_only):
            self._begin_for_queued()
        self._commit_sessions(list(self.sessions), implicit=implicit)
        if implicit and self.state.dirty:  # a connection without a session
            self._report_abandoned()
        self.state.dirty.clear()
        if self.options.defer_commits:
            self._left_open.clear()

    def _commit_sessions(self, sessions: list[Session], *, implicit: bool) -> None:
        if implicit and self._unflushed:  # the application has not committed, so find out whether it has written
            for session in sessions:
                if session.get_transaction() in self._unflushed:
                    session.flush()
            self.state.savepoints.resolve_provisional()
        if implicit and self.state.dirty and any(map(self._has_written, sessions)):
            self._report_abandoned()
        for session in sessions:
            if session.in_transaction():
                with self.state.as_harness():
                    session.commit()
        if self.loaded:
            # In a decorator or base class, other objects can still load what the database has now. Coroutines cannot.
            self.restore_returned(only_models=not self.transaction.is_async)

    def _report_abandoned(self) -> None:
        if self.options.defer_commits and not self.transaction.injected:
            self.report(_ABANDONED, where="its end")

    def _has_written(self, session: Session) -> bool:
        used = list_connections(session)
        return any(not (c.invalidated or c.closed) and c.connection.dbapi_connection in self.state.dirty for c in used)

    def after_pause(self) -> None:
        self.state.settings.switch(None)

    def after_transaction(self) -> None:
        self.state.restart()

    def _keep_locks(self) -> None:
        self.state.savepoints.resolve_provisional()  # or closing the session would release them
        self.state.savepoints.run()
        super()._keep_locks()


def get_sync_session(session: Any) -> Session:
    """Return the `Session` behind an `AsyncSession`, or `session` itself."""
    found: Session = getattr(session, "sync_session", session)
    return found
