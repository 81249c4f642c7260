"""Notice that a handler assigns to an ORM object while it handles an exception.

A session shows that an object has changed, but not when. SQLAlchemy's only event for that has to be registered for each
attribute, which is unsafe while other threads run, so this wraps the method through which every assignment passes.
"""

import sys
from typing import Any

from sqlalchemy.orm import InstanceState

from harness.transaction.transaction import CURRENT


def watch_assignments() -> None:
    """Report each assignment in an `except` block to the running job's transaction. Call it once."""
    if (note_modified := getattr(InstanceState, "_modified_event", None)) is None:
        return

    def note_and_report(state: InstanceState[Any], *args: Any, **kwargs: Any) -> None:
        note_modified(state, *args, **kwargs)
        if sys.exception() is not None and (transaction := CURRENT.get()) is not None:
            transaction.note_changed_object(state.session)

    InstanceState._modified_event = note_and_report  # type: ignore[method-assign, assignment]
