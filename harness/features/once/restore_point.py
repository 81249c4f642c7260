"""Undo a failed attempt's step without discarding the work of another task.

The session's own rollback does that, and its listeners see it. Only a transaction that may hold another task's work
returns to a savepoint instead. Every reference is weak, because only a garbage collection frees the connection of a
forgotten session.
"""

import secrets
import weakref
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, make_transient
from sqlalchemy.orm.attributes import instance_state

from harness.db.dbapi.drivers import TxStatus, get_status
from harness.features.once.origins import find_foreign_origin, list_open_sessions
from harness.transaction.before_commit import is_ours
from harness.transaction.misuse.probes import has_transaction_id
from harness.transaction.misuse.routed_writes import list_connections
from harness.transaction.unflushed import has_changes


def create_restore_point(owner: Session | Connection, connection: Connection, task_id: str) -> RestorePoint:
    """Return the point to which the transaction returns if the attempt fails. `owner` was given to `once()`."""
    session = owner if isinstance(owner, Session) else _find_session(connection)
    if session is None:  # nothing tells who has begun the transaction of a bare connection
        return StepSavepoint(None, connection) if _has_written(connection) else TransactionStart(None)
    origin = find_foreign_origin(session, task_id)
    if origin is None and _has_begun(session, connection):
        return TransactionStart(session)
    keeps_changes = origin is not None and origin.may_have_changes and has_changes(session)
    if keeps_changes or _has_other_connection(session, connection) or _has_written(connection):
        return StepSavepoint(session, connection, keeps_changes=keeps_changes)
    return TransactionStart(session)


class TransactionStart:
    """The start of a transaction that holds no work of another task."""

    def __init__(self, session: Session | None) -> None:
        self._session = session and weakref.ref(session)

    def restore(self, connection: Connection) -> None:
        """Roll the transaction back."""
        if session := (self._session and self._session()) or _find_session(connection):
            session.rollback()
        if not connection.closed:  # it was not the session's own
            connection.rollback()


class StepSavepoint:
    """The state of a transaction before an attempt's first `once()` in it.

    This is not `begin_nested()`, which would flush the session and run its commit listeners once more.
    `keeps_changes` says that the session's unflushed changes may be another task's.
    """

    def __init__(self, session: Session | None, connection: Connection, *, keeps_changes: bool = False) -> None:
        self._name = f"harness_once_{secrets.token_hex(8)}"
        self._session = session and weakref.ref(session)
        block = connection.get_nested_transaction()
        #: The application's `begin_nested()` block, with which the savepoint ends.
        self._block = None if block is None else weakref.ref(block)
        self._added = [*session.new] if session and keeps_changes else []
        self._inserted = weakref.WeakSet(_list_inserted(session) if session else ())
        self._is_separable = not (session and keeps_changes) or _has_only_inserts(session)
        connection.exec_driver_sql(f"SAVEPOINT {self._name}")

    def restore(self, connection: Connection) -> None:
        """Undo everything since this point, or nothing if that cannot be done exactly."""
        session = (self._session and self._session()) or _find_session(connection)
        if self._block is not None and not getattr(self._block(), "is_active", False):
            return
        if session is not None and not self._can_restore(session, connection):
            return
        connection.exec_driver_sql(f"ROLLBACK TO SAVEPOINT {self._name}")
        if session is not None:
            self._restore_objects(session)

    def _can_restore(self, session: Session, connection: Connection) -> bool:
        # A listener keeps state for the whole transaction, and cannot be told to drop a part of it.
        events: Any = session.dispatch
        if not all(map(is_ours, events.after_rollback)) or events.after_soft_rollback or events.after_transaction_end:
            return False
        if self._session is None or _has_other_connection(session, connection):
            return False
        return self._is_separable and not any(instance_state(each).expired for each in self._added)

    def _restore_objects(self, session: Session) -> None:
        for each in list(session.deleted):
            session.add(each)  # cancels the deletion
        later = [state.obj() for state in _list_inserted(session) if state not in self._inserted]
        for each in self._added:
            make_transient(each)  # its row may have been inserted after the savepoint
        session.expire_all()  # first, so that no cascade reaches an earlier object
        for each in (*session.new, *later):
            if each is not None and each in session:
                session.expunge(each)
        session.add_all(self._added)


RestorePoint = TransactionStart | StepSavepoint


def _find_session(connection: Connection) -> Session | None:
    return next((each for each in list_open_sessions() if connection in list_connections(each)), None)


def _has_begun(session: Session, connection: Connection) -> bool:
    """Return whether the session has begun the connection's transaction, as opposed to joining it."""
    root: Any = session.get_transaction()
    _, transaction, commits, _ = root._connections[connection]
    return commits and transaction is connection.get_transaction() and session.join_transaction_mode != "control_fully"


def _has_other_connection(session: Session, connection: Connection) -> bool:
    return bool(list_connections(session) - {connection})


def _has_written(connection: Connection) -> bool:
    is_idle = get_status(connection.connection.dbapi_connection) == TxStatus.IDLE
    return not is_idle and has_transaction_id(lambda sql: list(connection.exec_driver_sql(sql)))


def _list_inserted(session: Session) -> list[Any]:
    """Return the states of the objects that the session's transaction has inserted."""
    inserted: list[Any] = []
    transaction = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:
        inserted += transaction._new
        transaction = transaction.parent
    return inserted


def _has_only_inserts(session: Session) -> bool:
    """Return whether adding the session's new objects again would repeat all that its next flush does."""
    if session.deleted or any(map(session.is_modified, session.dirty)):
        return False
    states = map(instance_state, session.new)
    links = (
        state.dict.get(each.key)
        for state in states
        for each in state.mapper.relationships
        if each.secondary is not None
    )
    return not any(links)  # SQLAlchemy inserts the rows of an association table only once
