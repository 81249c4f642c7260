"""Judge a change to an ORM object whose session began before the job, and which the job therefore does not commit."""

from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, select
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import InstanceState


def is_lost(state: InstanceState[Any], connection: Connection) -> bool:
    """Return whether the object has a change that its session has not sent, and that `connection` does not show."""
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
