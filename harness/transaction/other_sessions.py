"""Keep a session outside the job's transaction, such as a second `scoped_session`, from carrying one job into the next.

SQLAlchemy announces only the start of a session's transaction. While an earlier job's stays open, the next job would
use it unnoticed, and whoever commits it would write the changes of both.
"""

import logging
import threading
import weakref
from contextlib import suppress
from typing import Any, NamedTuple

from sqlalchemy import Connection, select
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

log = logging.getLogger("harness")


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


def has_changes(session: Session) -> bool:
    """Return whether a session holds changes that it has not flushed."""
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def list_changes(session: Session) -> frozenset[object]:
    """Return a value for each object that the next flush inserts or deletes, and for each attribute that it updates."""
    states = [instance_state(each) for each in session.dirty if session.is_modified(each)]
    updates = [(state, name, id(state.dict.get(name))) for state in states for name in state.committed_state]
    return frozenset((*map(instance_state, session.new), *map(instance_state, session.deleted), *updates))


def discard_changes(session: Session) -> None:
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
        discard_changes(session)
        log.warning("Rolled back the changes that a failed job had left in a session outside its transaction.")
        return
    for each in [each for each in session.new if id(each) in pending]:
        with suppress(Exception):  # it may have left with another object
            session.expunge(each)


def leave_to_next_job(session: Session, *, is_abandoned: bool) -> None:
    """Remember a session's transaction, if it is open, for the next job of this thread."""
    if (transaction := session.get_transaction()) is not None:
        THIS_THREAD.left_open.append(_LeftOpen(weakref.ref(transaction), is_abandoned, _list_pending(session)))


def take_left_open() -> list[Session]:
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


def has_lost_change(state: InstanceState[Any], connection: Connection) -> bool:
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


def drop_change(state: InstanceState[Any]) -> None:
    """Undo the object's unflushed change, so that a hook or a later task cannot commit it."""
    if (session := state.session) is None:
        return
    if state.identity is None:
        session.expunge(state.obj())
    else:
        session.add(state.obj())  # undoes a delete()
        session.expire(state.obj())
