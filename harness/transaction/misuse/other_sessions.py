"""Detect changes that a job leaves in a session outside its transaction, such as a second `scoped_session`.

SQLAlchemy announces only the start of a session's transaction. While an earlier job's stays open, the next job would
use it unnoticed, and whoever commits it would write the changes of both. So each job hands such sessions to the next.
"""

import logging
import threading
import weakref
from contextlib import suppress
from typing import Any, NamedTuple

from sqlalchemy import Connection, select
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from harness.transaction.misuse.reporter import MisuseReporter, find_caller
from harness.transaction.misuse.routed_writes import OtherWrites
from harness.transaction.transaction import JobTransaction
from harness.transaction.unflushed import has_changes

log = logging.getLogger("harness")

_UNCOMMITTED = (
    "changed objects in a session outside the job's transaction and did not commit them. Pass that session's factory "
    "as Harness(app, sessions=...), or write through the injected session."
)
_EARLIER_SESSION = (
    "changed an object in a session whose transaction began before the job, as in a hook or a decoder, so the change "
    "would be lost. Load the object in the handler, or change the result of merge() in the job's session."
)
_EARLIER_WORK = (
    "Job %s was rejected, and a session outside its transaction was rolled back. An earlier job had left that session "
    "open, so anything that it had flushed there is rolled back too. Commit the session in each job."
)


class _LeftOpen(NamedTuple):
    transaction: weakref.ref[SessionTransaction]
    #: A job has failed with changes in it. Its hooks may still commit them, as after a plain task.
    is_abandoned: bool
    #: The IDs of the objects whose changes were pending then.
    pending: frozenset[int]


class _Thread(threading.local):
    def __init__(self) -> None:
        self.left_open: list[_LeftOpen] = []


THIS_THREAD = _Thread()


class OtherSessions:
    """The sessions that one job's handler has used, and that the job does not commit."""

    def __init__(self, transaction: JobTransaction, reporter: MisuseReporter, writes: OtherWrites) -> None:
        self._transaction = transaction
        self._reporter = reporter
        self._writes = writes
        #: The line at which the handler has first used each session.
        self._used: dict[Session, str] = {}
        #: Those whose transaction this job or an earlier one began in this thread, so that it holds nobody else's work.
        #: The references are weak, because only a garbage collection frees the connection of a forgotten session.
        self._begun_by_jobs: set[weakref.ref[Session]] = set()
        #: Those whose transaction an earlier job had left open.
        self._inherited: set[weakref.ref[Session]] = set()
        #: The objects that the handler has added to or changed in sessions that something else had begun, and where.
        self._in_earlier_sessions: dict[InstanceState[Any], str] = {}
        #: The sessions that had uncommitted changes when the handler's body returned.
        self._uncommitted: set[Session] = set()

    def inherit(self) -> None:
        """Take over the sessions that earlier jobs have left open, which the handler may use unannounced."""
        for session in _take_left_open():
            self._inherited.add(weakref.ref(session))
            self._begun_by_jobs.add(weakref.ref(session))

    def add(self, session: Session, *, is_new: bool) -> None:
        """Record that the handler uses a session. `is_new`: it has just begun the session's transaction."""
        if session not in self._used:
            self._used[session] = find_caller()
        if is_new and threading.get_ident() == self._transaction.thread_id:
            self._begun_by_jobs.add(weakref.ref(session))

    def remove(self, session: Session) -> None:
        """Record that a session has turned out to belong to the job."""
        self._used.pop(session, None)
        self._begun_by_jobs.discard(weakref.ref(session))

    def note_object(self, session: Session, state: InstanceState[Any]) -> bool:
        """Note an object that the handler adds or changes. Return whether that is its first use of an open session."""
        if session in self._used or state in self._in_earlier_sessions:
            return False
        if weakref.ref(session) in self._begun_by_jobs:
            return True
        if not self._transaction.options.eager:  # whose caller may yet commit it
            self._in_earlier_sessions[state] = find_caller()
        return False

    def note_commit(self, session: Session) -> None:
        """Record that a session has committed, as a decorator may have it do after the handler's body."""
        self._uncommitted.discard(session)

    def find_uncommitted(self) -> None:
        """Remember which sessions have uncommitted changes, now that the handler's body has returned."""
        self._uncommitted.update(filter(self._has_uncommitted_changes, self._list_all()))

    def reject_uncommitted(self) -> None:
        """Raise TransactionRefused if one of those has not committed since."""
        for session in self._uncommitted:
            self._reporter.reject(_UNCOMMITTED, where=self._used.get(session, "its end"))

    def report_lost_changes(self) -> None:
        """Fail the job for a change in a session whose transaction began before it."""
        transaction = self._transaction
        if not (self._in_earlier_sessions and transaction.guard.violation is None and transaction.can_query):
            return
        own = transaction.list_sessions()
        changed, self._in_earlier_sessions = self._in_earlier_sessions, {}
        for state, where in changed.items():
            if state.session not in own and _has_lost_change(state, transaction.connection):
                _drop_change(state)
                self._reporter.report(_EARLIER_SESSION, where=where)

    def leave(self) -> None:
        """Roll back a rejected job's changes, and hand the open sessions to the next job."""
        for session in self._list_all():
            with suppress(Exception):  # the job's connection has yet to be released
                self._leave(session)

    def _leave(self, session: Session) -> None:
        guard = self._transaction.guard
        options = self._transaction.options
        is_unfinished = not session.is_active or self._has_uncommitted_changes(session)
        is_own = weakref.ref(session) in self._begun_by_jobs
        # The caller of an eager job may own the session's transaction, or that of its connection.
        may_discard = not options.eager or (is_own and not isinstance(session.bind, Connection))
        if is_unfinished and may_discard and guard.violation is not None:
            _discard_changes(session)
            if weakref.ref(session) in self._inherited:
                log.warning(_EARLIER_WORK, options.task)
        elif is_own and not options.eager:
            _leave_to_next_job(session, is_abandoned=is_unfinished and not guard.committed)

    def _list_all(self) -> set[Session]:
        begun = (session for reference in self._begun_by_jobs if (session := reference()) is not None)
        return {*self._used, *begun}

    def _has_uncommitted_changes(self, session: Session) -> bool:
        return has_changes(session) or self._writes.has_uncommitted(session)


def _discard_changes(session: Session) -> None:
    """Roll a session back. If its driver cannot be reached from here, at least drop its objects."""
    try:
        session.rollback()
    except Exception:  # an asyncio driver needs its event loop
        with suppress(Exception):  # the session may be unusable, and its cleanup must not replace the outcome
            session.expunge_all()


def _list_pending(session: Session) -> frozenset[int]:
    return frozenset(map(id, (*session.new, *session.dirty, *session.deleted)))


def _discard_abandoned(session: Session, pending: frozenset[int]) -> None:
    """Roll back what a failed job has left, unless a plain task has since added work that it may still commit."""
    if _list_pending(session) == pending:
        _discard_changes(session)
        log.warning("Rolled back the changes that a failed job had left in a session outside its transaction.")
        return
    for each in [each for each in session.new if id(each) in pending]:
        with suppress(Exception):  # it may have left with another object
            session.expunge(each)


def _leave_to_next_job(session: Session, *, is_abandoned: bool) -> None:
    """Remember a session's transaction, if it is open, for the next job of this thread."""
    if (transaction := session.get_transaction()) is not None:
        THIS_THREAD.left_open.append(_LeftOpen(weakref.ref(transaction), is_abandoned, _list_pending(session)))


def _take_left_open() -> list[Session]:
    """Roll back what a failed job has abandoned, and return the open sessions that have no changes yet."""
    clean = []
    while THIS_THREAD.left_open:
        reference, is_abandoned, pending = THIS_THREAD.left_open.pop()
        if (transaction := reference()) is None or transaction.session.get_transaction() is not transaction:
            continue
        if is_abandoned:
            _discard_abandoned(transaction.session, pending)
        elif not has_changes(transaction.session):
            clean.append(transaction.session)
    return clean


def _has_lost_change(state: InstanceState[Any], connection: Connection) -> bool:
    """Return whether an object has a change that its session has not sent, and that `connection` does not show."""
    session = state.session
    if session is None or (instance := state.obj()) is None:
        return False
    if state.identity is None or instance in session.deleted:
        return True
    return session.is_modified(instance) and not _is_merged(state, connection)


def _is_merged(state: InstanceState[Any], connection: Connection) -> bool:
    """Return whether the row has the object's new values, as after `merge()` in the job's session."""
    mapper = state.mapper
    names = list(state.committed_state)
    if not all(name in mapper.column_attrs for name in names):
        return False
    is_row = [column == value for column, value in zip(mapper.primary_key, state.identity or (), strict=True)]
    with suppress(SQLAlchemyError):  # the table is in another database, and the job fails anyway
        row = connection.execute(select(*(getattr(mapper.class_, name) for name in names)).where(*is_row)).first()
        return row is not None and list(row) == [state.dict.get(name) for name in names]
    return False


def _drop_change(state: InstanceState[Any]) -> None:
    """Undo the object's unflushed change, so that a hook or a later task cannot commit it."""
    if (session := state.session) is None:
        return
    if state.identity is None:
        session.expunge(state.obj())
    else:
        session.add(state.obj())  # undoes a delete()
        session.expire(state.obj())
