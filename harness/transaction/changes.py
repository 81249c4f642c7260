"""Record the rows that a handler has saved, so that a warning can say what a rollback takes with it.

The facts are PostgreSQL's reply to each statement, the session's objects and the exception that is being handled. They
cost no statement, and decide no outcome. When in doubt, a change is forgotten: a correct program must get no warning.
"""

import re
import sys
from typing import Any

_KEYWORD = re.compile(r"\s*(\w+)")
#: A DELETE is left out. It is safe to repeat, and in an `except` block it usually undoes the job's own work.
_SAVING = ("INSERT", "UPDATE", "MERGE")


class Changes:
    """The changes of one call of a handler, since it began or last committed the job's transaction.

    Attributes:
        pending: Rows were saved outside any `except` block, and the application has not committed them.
        committed: The same, but a plain task would have committed them by now.
        handled: The exception that was being handled during the last change that had one.
        has_sent: A task was sent, and waits for the job's commit.
    """

    pending = False
    committed = False
    handled: BaseException | None = None
    has_sent = False
    #: An exception that the handler's caller is handling.
    _earlier: BaseException | None = None

    def restart(self) -> None:
        """Forget the saved rows, because a call of the handler begins or continues after a commit."""
        self.pending = self.committed = False
        self.handled = None
        self._earlier = sys.exception()

    def read_reply(self, cursor: Any, sql: str) -> bool:
        """Return whether the server reports that a statement has saved rows. Forget those that it may have undone."""
        keyword = found[1].upper() if (found := _KEYWORD.match(sql)) else ""
        if keyword in ("ROLLBACK", "SAVEPOINT", "RELEASE"):  # which the job may have run on another cursor
            self.pending &= keyword != "ROLLBACK"
            return False
        command = getattr(cursor, "statusmessage", None) or keyword  # the asyncio adapters pass on only the count
        return command.startswith(_SAVING) and getattr(cursor, "rowcount", 0) > 0

    def is_own(self, handled: BaseException | None) -> bool:
        """Return whether `handled` is an exception that has been raised since the call began."""
        return handled is not None and handled is not self._earlier

    def note_commit(self) -> None:
        """Record a commit of the application that the job's transaction has absorbed."""
        self.committed |= self.pending
        self.pending = False
