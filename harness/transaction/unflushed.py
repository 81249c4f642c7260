"""Find the changes that a SQLAlchemy session has yet to flush."""

from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state


def has_changes(session: Session) -> bool:
    """Return whether a session holds changes that it has not flushed."""
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def list_changes(session: Session) -> frozenset[object]:
    """Return a value for each object that the next flush inserts or deletes, and for each attribute that it updates."""
    states = [instance_state(each) for each in session.dirty if session.is_modified(each)]
    updates = [(state, name, id(state.dict.get(name))) for state in states for name in state.committed_state]
    return frozenset((*map(instance_state, session.new), *map(instance_state, session.deleted), *updates))
