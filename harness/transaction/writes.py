"""Enter a handler's statements and changed objects in its transaction's `Changes`."""

import sys
from typing import Any

from sqlalchemy.orm import Session

from harness.db.guard import Phase
from harness.transaction.changes import Unflushed, has_written
from harness.transaction.log_handlers import IN_LOG_HANDLER
from harness.transaction.transaction import JobTransaction
from harness.transaction.unflushed import list_changes

#: The writes that a warning may be about. A DELETE or DROP usually undoes the job's own work.
_SAVING = ("INSERT", "UPDATE", "MERGE ")


def note_reply(transaction: JobTransaction, cursor: Any, sql: str) -> None:
    """Record a statement of the handler that has succeeded."""
    if transaction.guard.phase is not Phase.HANDLER or IN_LOG_HANDLER.get() or not has_written(cursor, sql):
        return
    changes = transaction.changes
    position = changes.count
    if changes.calls and changes.needs_flushed and _is_flushing(transaction):
        changes.note_write(list_unflushed(transaction))
    else:
        changes.note_write()
    if transaction.finishing or not (sql[:6] in _SAVING or sql.lstrip()[:6].upper() in _SAVING):
        return
    if (handled := transaction.find_handled_error()) is None or not changes.is_own(handled):
        if changes.first_plain_write is None:
            changes.first_plain_write = position
    elif not _is_flushing(transaction):  # a flush also sends the changes that preceded the exception
        changes.note_handling(handled)


def note_changed_object(transaction: JobTransaction, session: Session | None) -> None:
    """Record that the handler has changed an object of `session`, or added one, while it handles an exception."""
    if transaction.guard.phase is not Phase.HANDLER or IN_LOG_HANDLER.get():
        return
    handled = sys.exception()
    changes = transaction.changes
    if changes.is_own(handled) and session in transaction.list_sessions() and not _is_flushing(transaction):
        changes.note_handling(handled)


def list_unflushed(transaction: JobTransaction) -> Unflushed:
    """Return the changes that the job's sessions have not sent."""
    return frozenset().union(*map(list_changes, transaction.list_sessions()))


def _is_flushing(transaction: JobTransaction) -> bool:
    return any(session._flushing for session in transaction.list_sessions())
