"""Give the ORM objects that a job returns the values that the harness's commit of their session has expired.

A task that had not committed would return them loaded. Once their session is closed they cannot be loaded again, and
Pydantic, which reads `__dict__`, would serialize them as empty without an error.
"""

import marshal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from pydantic import BaseModel
from sqlalchemy.orm import InstanceState, Session


def may_hold_objects(result: Any) -> bool:
    """Return whether a result has anything but built-in types. `marshal` tells ten times faster than `json`."""
    try:
        marshal.dumps(result)
    except Exception:  # usually ValueError, but a buffer's own code can raise anything
        return True
    return False


class _Saved(NamedTuple):
    state: InstanceState[Any]
    values: dict[str, Any]


class LoadedValues(dict[Session, list[_Saved]]):
    """The attributes that each session's objects had before the harness committed it."""

    #: Whether the job has written, so that a plain task would have committed.
    has_written = False

    def save(self, session: Session) -> None:
        """Copy what the session's commit is about to expire. These values take precedence over earlier ones."""
        if session.expire_on_commit and not session.in_nested_transaction():
            saved = [_Saved(state, dict(state.dict)) for state in session.identity_map.all_states()]
            self[session] = saved + self.get(session, [])

    def restore(self, *, only_models: bool = False) -> None:
        """Fill in the attributes that have not been loaded or set since. `only_models`: just those of Pydantic's."""
        for saved in self.values():
            for state, values in saved:
                if not only_models or issubclass(state.class_, BaseModel):
                    state.dict.update(values | state.dict)

    @contextmanager
    def expired_again(self, *, with_models: bool) -> Iterator[None]:
        """Undo `restore` within the block, if the job has written. `with_models`: for Pydantic's objects too."""
        removed = []
        for saved in self.values() if self.has_written else ():
            for state, _ in saved:
                if with_models or not issubclass(state.class_, BaseModel):
                    # A restored attribute still counts as expired, unlike one that has been loaded or set since.
                    restored = state.expired_attributes & state.dict.keys()
                    removed.append(_Saved(state, {name: state.dict.pop(name) for name in restored}))
        try:
            yield
        finally:
            for state, values in removed:
                state.dict.update(values)
