"""Return a transaction to its state before `once()`, without discarding what it already held.

Nothing tells whether that earlier work is the running task's, or that of a task which has succeeded.
"""

import secrets
import weakref
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, make_transient
from sqlalchemy.orm.attributes import instance_state

from harness.db.drivers import TxStatus, get_status

_HAS_WRITTEN = "SELECT pg_current_xact_id_if_assigned() IS NOT NULL"


class RestorePoint:
    """The start of a transaction that holds no work yet, and otherwise a savepoint.

    Its references are weak, because only a garbage collection frees the connection of a forgotten session.
    """

    def __init__(self, owner: Session | Connection, connection: Connection) -> None:
        self._owner = weakref.ref(owner)
        self._connection = weakref.ref(connection)
        self._savepoint = ""
        #: The application's `begin_nested()` block, with which the savepoint ends.
        self._block: weakref.ref[Any] | None = None
        self._added: list[object] = []
        self._loaded: set[object] = set()
        self._is_separable = True
        if isinstance(owner, Session):
            self._added = [*owner.new]
            self._is_separable = _has_only_inserts(owner)
        if self._is_separable and (self._added or _may_hold_work(connection)):
            self._create_savepoint(owner, connection)

    def _create_savepoint(self, owner: Session | Connection, connection: Connection) -> None:
        # Not `begin_nested()`, which flushes the session and runs its commit listeners once more.
        self._savepoint = f"harness_once_{secrets.token_hex(8)}"
        connection.exec_driver_sql(f"SAVEPOINT {self._savepoint}")
        if (block := connection.get_nested_transaction()) is not None:
            self._block = weakref.ref(block)
        if isinstance(owner, Session):
            self._loaded = set(owner.identity_map.keys())

    @property
    def has_ended(self) -> bool:
        """Whether the application's block has ended, and so has kept or undone the fence together with its writes."""
        return self._block is not None and not getattr(self._block(), "is_active", False)

    @property
    def is_exact(self) -> bool:
        """Whether `restore` would keep the changes that were unflushed at this point."""
        return self._is_separable and not any(instance_state(each).expired for each in self._added)

    def restore(self) -> None:
        """Undo everything since this point. Requires `is_exact`."""
        owner, connection = self._owner(), self._connection()
        if connection is None:
            return
        if not self._savepoint:
            (connection if owner is None else owner).rollback()
            return
        connection.exec_driver_sql(f"ROLLBACK TO SAVEPOINT {self._savepoint}")
        if isinstance(owner, Session):
            self._restore_objects(owner)

    def _restore_objects(self, session: Session) -> None:
        for each in list(session.deleted):
            session.add(each)  # cancels the deletion
        later = [each for each in session.identity_map.values() if instance_state(each).key not in self._loaded]
        for each in self._added:
            make_transient(each)  # its row may have been inserted after the savepoint
        session.expire_all()  # first, so that no cascade reaches an earlier object
        for each in (*session.new, *later):
            if each in session:
                session.expunge(each)
        session.add_all(self._added)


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


def _may_hold_work(connection: Connection) -> bool:
    if get_status(connection.connection.dbapi_connection) == TxStatus.IDLE:
        return False
    # A savepoint inside the application's own block would not outlive it, so it is worth asking.
    return not connection.in_nested_transaction() or bool(connection.exec_driver_sql(_HAS_WRITTEN).scalar())
