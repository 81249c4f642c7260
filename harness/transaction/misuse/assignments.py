"""Notice that a handler assigns to an ORM object, or deletes it.

A session shows that an object has changed, but not when. SQLAlchemy's only event for that has to be registered for each
attribute, which is unsafe while other threads run, so this wraps the method through which every assignment passes.
A deletion has no event until it is flushed.
"""

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import InstanceState, Session

from harness.transaction.transaction import CURRENT


def watch_assignments(report: Callable[[Session, InstanceState[Any]], None]) -> None:
    """Call `report` for a job's assignments to the objects of a session. Call it once."""
    note_modified = InstanceState._modified_event

    def note_and_report(state: InstanceState[Any], *args: Any, **kwargs: Any) -> None:
        note_modified(state, *args, **kwargs)
        if state.session_id and CURRENT.get() is not None and (session := state.session) is not None:
            report(session, state)

    InstanceState._modified_event = note_and_report  # type: ignore[method-assign, assignment]


def watch_deletions(report: Callable[[Session, InstanceState[Any]], None]) -> None:
    """Call `report` for the objects that a job marks as deleted. Call it once."""
    delete = Session._delete_impl

    def delete_and_report(session: Session, state: InstanceState[Any], *args: Any, **kwargs: Any) -> None:
        delete(session, state, *args, **kwargs)
        if CURRENT.get() is not None:
            report(session, state)

    Session._delete_impl = delete_and_report  # type: ignore[method-assign, assignment]
