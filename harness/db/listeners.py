"""Add a listener to a SQLAlchemy object that is already in use."""

from collections import deque
from collections.abc import Callable
from typing import Any

from sqlalchemy import Dialect, Pool, event
from sqlalchemy.orm import Session


def add_listener(target: Dialect | Pool | Session, name: str, listener: Callable[..., object]) -> None:
    """Listen to the event `name` of one object, from its next occurrence on. Idempotent.

    `event.listen` changes the list of listeners in place, which raises RuntimeError in any thread that is calling them.
    This replaces the list instead. That of a class is shared and cannot be replaced, so add to it only at startup.
    """
    dispatch: Any = target.dispatch
    collection = getattr(dispatch, name).for_modify(dispatch)
    # `event.listen` also enables a dialect's events, but costs too much for each session.
    if not (collection.listeners or isinstance(target, Session)):
        event.listen(target, name, listener)
    elif listener not in collection.listeners:
        collection.listeners = deque([*collection.listeners, listener])
