"""Call a session's `before_commit` listeners when the handler returns, where a plain task would commit.

The job flushes there, and commits later. By then `session.new`, `dirty` and `deleted` are empty. If a wrapper of the
handler is still to run, no moment suits every listener, so they wait for the commit.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

from sqlalchemy.orm import Session

from harness.db.listeners import add_listener
from harness.transaction.unflushed import has_changes

Listener = Callable[[Session], object]
#: As in SQLAlchemy, whose commit then raises an error.
_MOST_FLUSHES = 100


def list_listeners_to_precede_flush(session: Session) -> list[Listener]:
    """Return the application's `before_commit` listeners, if a flush would hide changes from them."""
    dispatch: Any = session.dispatch
    theirs = [each for each in dispatch.before_commit if not is_ours(each)]
    return theirs if theirs and has_changes(session) else []


def flush_as_commit(session: Session, committing: Callable[[], AbstractContextManager[object]] = nullcontext) -> None:
    """Flush as `commit()` does, after the application's listeners. The commit calls them only for later changes.

    `committing` gives the listeners the rights that they have during the job's commit.
    """
    listeners = list_listeners_to_precede_flush(session) if session.dispatch.before_commit else []
    if not listeners:
        session.flush()
        return
    with committing():
        for listener in listeners:
            listener(session)
    for _ in range(_MOST_FLUSHES):  # an `after_flush` listener may add rows
        session.flush()
        if not has_changes(session):
            break
    _end_skipping(session)
    dispatch: Any = session.dispatch
    dispatch.before_commit = _SkippingEvent(session, listeners)
    add_listener(session, "after_flush", _end_skipping)


def flush_inside_wrapper(session: Session, job: str) -> None:
    """Flush in the context of the handler's wrappers. They may yet add work for a listener, which must run once."""
    if list_listeners_to_precede_flush(session):
        _warn_of_hidden_changes(job)
    session.flush()


@cache
def _warn_of_hidden_changes(job: str) -> None:
    logging.getLogger("harness").warning(
        "Job %s flushes inside its decorator or base class, and commits afterwards, so a before_commit listener finds "
        "session.new, dirty and deleted empty. If it reads them, pass defer_commits=True and call session.commit() in "
        "the handler. Otherwise nothing needs changing.",
        job,
    )


def is_ours(value: object) -> bool:
    """Return whether a listener or callback is the harness's own."""
    return (getattr(value, "__module__", None) or "").startswith("harness.")


def _end_skipping(session: Session, *_: object) -> None:
    dispatch: Any = session.dispatch
    if isinstance(dispatch.before_commit, _SkippingEvent):
        dispatch.before_commit = dispatch.before_commit.original


class _SkippingEvent:
    """Replaces a listener collection until the next commit or flush, because SQLAlchemy cannot skip a listener."""

    def __init__(self, session: Session, called: list[Listener]) -> None:
        dispatch: Any = session.dispatch
        self.original = dispatch.before_commit.for_modify(dispatch)
        self._called = called
        self._transaction = session.get_transaction()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __iter__(self) -> Iterator[Listener]:
        yield from self.original

    def __call__(self, session: Session) -> None:
        is_outermost = not session.in_nested_transaction()
        is_same_commit = is_outermost and session.get_transaction() is self._transaction and not has_changes(session)
        if is_outermost:
            _end_skipping(session)
        for listener in list(self.original):
            if not (is_same_commit and listener in self._called):
                listener(session)
